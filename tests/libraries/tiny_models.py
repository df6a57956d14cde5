"""Tiny models of Hugging Face without dropout, and what the library's own Trainer makes of them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.sample_order import SampleOrder
from tests.rounds.agents.conftest import Env

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
datasets = pytest.importorskip("datasets", reason="nox -s libraries installs it")

NUM_TOKENS, NUM_TEXTS, BATCH = 32, 24, 8
SIZES = {
    "vocab_size": NUM_TOKENS,
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 16,
    "max_position_embeddings": 16,
}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
SGD = functools.partial(optim.SGD, lr=0.5)
ADAMW = functools.partial(optim.AdamW, lr=0.01)
IGNORED = -100


def bert(kind: str, **changes: Any) -> Any:
    torch.manual_seed(0)
    config = transformers.BertConfig(**SIZES, **{"num_labels": 3, **NO_DROPOUT, **changes})
    return getattr(transformers, kind)(config)


def llama() -> Any:
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))


def gpt2() -> Any:
    """Its output layer is its embedding."""
    torch.manual_seed(0)
    sizes = {"vocab_size": NUM_TOKENS, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2}
    drop = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    return transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**sizes, **drop, bos_token_id=0, eos_token_id=0)
    )


def t5() -> Any:
    """It does not predict a label from those before it alone."""
    torch.manual_seed(0)
    sizes = {"vocab_size": NUM_TOKENS, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 2}
    return transformers.T5ForConditionalGeneration(
        transformers.T5Config(**sizes, num_heads=2, dropout_rate=0.0, decoder_start_token_id=0)
    )


def texts(labels: Callable[[Tensor], Any], num: int = NUM_TEXTS) -> Any:
    """Texts of unequal length."""
    generator = torch.Generator().manual_seed(1)
    lengths = torch.randint(3, 9, (num,), generator=generator).tolist()
    ids = [torch.randint(1, NUM_TOKENS, (n,), generator=generator) for n in lengths]
    columns = {"input_ids": [i.tolist() for i in ids], "labels": [labels(i) for i in ids]}
    return datasets.Dataset.from_dict(columns)


def pad(rows: Sequence[Any]) -> dict[str, Tensor]:
    """As the library's collators do."""

    def filled(name: str, value: int) -> Tensor:
        parts = [torch.tensor(row[name]) for row in rows]
        return nn.utils.rnn.pad_sequence(parts, batch_first=True, padding_value=value)

    batch = {"input_ids": filled("input_ids", 0)}
    batch["attention_mask"] = (batch["input_ids"] > 0).long()
    is_token_wise = isinstance(rows[0]["labels"], list)
    labels = filled("labels", IGNORED) if is_token_wise else [row["labels"] for row in rows]
    return {**batch, "labels": torch.as_tensor(labels)}


def is_labelled(ids: Tensor) -> bool:
    """Only some texts are: one agent's part of a batch may have none."""
    return bool(ids[1] % 4 == 0)


def few(ids: Tensor) -> list[int]:
    """Labels for some tokens of some texts."""
    return torch.where((ids > 10) & is_labelled(ids), ids % 3, IGNORED).tolist()


def learn_with_trainer(
    model: Any, rows: Any, optimizer: Any, folder: Path, collate: Any = pad
) -> dict[str, Tensor]:
    """What the library makes of a model in one pass, in the order that agents have."""
    order = SampleOrder(len(rows), 0).indices(0, [(0, len(rows))])
    stepper = optimizer(model.parameters())
    trainer = transformers.Trainer(
        model,
        transformers.TrainingArguments(
            str(folder),
            per_device_train_batch_size=BATCH,
            num_train_epochs=1,
            max_grad_norm=0.0,
            train_sampling_strategy="sequential",
            report_to="none",
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        ),
        data_collator=collate,
        train_dataset=rows.select(order),
        optimizers=(stepper, optim.lr_scheduler.LambdaLR(stepper, lambda step: 1.0)),
    )
    trainer.train()
    return {name: value.clone() for name, value in model.state_dict().items()}


def learn_on_two(task: Supervised, optimizer: Any, **fields: Any) -> list[dict[str, Tensor]]:
    """One pass, in which a learns from five samples of each batch and b from three."""
    group = Env.group("a", "b", setup=lambda name: LearnerSetup(task, optimizer))
    group.send(Env.membership(1, "a", "b"))
    group.send(Env.block(1, 1, task.num_train, **fields))
    assert group.rounds() == [task.num_train // BATCH] * 2
    return [worker.learner.weights() for worker in group.workers.values()]


def check(learned: dict[str, Tensor], wanted: dict[str, Tensor]) -> None:
    for name, value in wanted.items():
        assert torch.allclose(learned[name], value, rtol=1e-4, atol=1e-5), name


def as_loaded(model: Any, folder: Path) -> Any:
    """The model as `from_pretrained` returns it."""
    model.save_pretrained(folder)
    return type(model).from_pretrained(folder)


def save_with_words(model: Any, folder: Path, **options: Any) -> str:
    """Save a model with a tokenizer of the words `w3` to `w31`, and return the folder."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    special = {"pad_token": "<pad>", "unk_token": "<unk>", "eos_token": "<eos>"}
    words = [*special.values(), *(f"w{n}" for n in range(len(special), NUM_TOKENS))]
    tokenizer = Tokenizer(models.WordLevel({word: n for n, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    wrapped = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special, **options)
    wrapped.save_pretrained(folder)
    model.save_pretrained(folder)
    return str(folder)
