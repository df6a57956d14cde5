"""The rows of `tests/serving/test_delivered_models.py` that need transformers.

DPO, GRPO and distillation are in `test_evaluate_objectives.py`. Encoder-decoders, detectors and
classifiers of texts are in `test_finetune_tasks.py`.
"""

import json
from pathlib import Path

import pytest
import torch

from tests.support.delivered import (
    CLASSES,
    TOLERANCE,
    WORDS,
    Chats,
    Images,
    Rows,
    best_metrics,
    check_row,
    spoil_delivered_models,
    train,
    write_images,
    write_rows,
)
from tests.support.llm.chats import byte_tokenizer, chat, transformers, write
from tests.support.llm.post_training import DISTILLATION, GRPO
from tests.support.llm.post_training import root as root
from tests.support.llm.post_training import threads as threads
from tests.support.llm.post_training import train as train_job

SIZES = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
MAX_LENGTH = 96
FINETUNE = f"finetune base chats.jsonl --validation held.jsonl --max-length {MAX_LENGTH} --epochs 8"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


@pytest.mark.slow
def test_text_with_a_pretrained_encoder():
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS, *"包裹很好太慢了"]
    transformers.BertTokenizer(vocab={w: n for n, w in enumerate(words)}).save_pretrained("base")
    config = transformers.BertConfig(
        **SIZES, vocab_size=len(words), num_hidden_layers=1, max_position_embeddings=32
    )
    transformers.BertForMaskedLM(config).save_pretrained("base")
    write_rows("note", "city", "answer")
    options = "--model base --epochs 8 --set optimizer.with.lr=0.01"
    summary = train(f"train rows.csv --label answer --validation held.csv {options}")
    refused = {"huggingface": "no class for the head"}
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES), refused=refused)


@pytest.mark.slow
def test_images_with_a_pretrained_model():
    config = transformers.ViTConfig(**SIZES, num_hidden_layers=1, image_size=8, patch_size=4)
    transformers.ViTForImageClassification(config).bfloat16().save_pretrained("base")
    processor = {"image_processor_type": "ViTImageProcessor", "size": 8, "image_std": [1, 2, 4]}
    Path("base/preprocessor_config.json").write_text(json.dumps(processor))
    write_images("photos")
    write_images("held", is_rare=True)
    options = "--model base --epochs 12 --set optimizer.with.lr=0.01 --set best=test_loss"
    printed = best_metrics(train(f"train photos --validation held {options}"))
    held_out = Images("held")
    held_out.refused = {}
    check_row("photos", printed, held_out)
    assert held_out.predict("photos-huggingface")["test_loss"] == pytest.approx(
        printed["test_loss"], abs=TOLERANCE
    )


@pytest.fixture
def chats():
    """Write a base model and its data, and return the held-out chats."""
    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained("base")
    config = transformers.LlamaConfig(
        **SIZES,
        vocab_size=len(tokenizer),
        num_hidden_layers=2,
        initializer_range=0.2,  # Smaller weights would hide the effect of quantisation.
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    # Published weights have 16 bits, which is also what --bits keeps of the embeddings.
    transformers.LlamaForCausalLM(config).bfloat16().float().save_pretrained("base")
    # A run delivers its weights only if they also help with the held-out responses.
    write(Path(), *({"messages": chat(f"{n}?", ("Yup", "z" * 9)[n % 2])} for n in range(8)))
    held = [chat("9?", "Nope"), chat("你好", "很好🙂", "再见", "好"), chat("Go on.", "z" * 200)]
    write(Path(), *({"messages": each} for each in held), name="held.jsonl")
    return Chats("held.jsonl", tokenizer, MAX_LENGTH)


def finetune(options):
    """Return the printed metrics, with which the closing comparison must agree."""
    summary = train(f"{FINETUNE} --lr 0.02 --set task.precision=float32 {options}")
    printed = best_metrics(summary)
    assert summary["comparison"]["models"]["after"] == pytest.approx(printed, rel=TOLERANCE)
    return printed


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--full-modules lm_head"])
def test_lora(chats, options):
    check_row("chats", finetune(options), chats)


@pytest.mark.slow
def test_all_weights(chats):
    check_row("chats", finetune("--full"), chats, refused={"merged": "no adapter"})


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_a_quantised_base(chats, bits):
    printed = finetune(f"--bits {bits}")
    check_row("chats", printed, chats, without=["huggingface"])
    for column in (chats.serve, chats.merged):
        assert column("chats-huggingface") == pytest.approx(printed, rel=TOLERANCE)
    # bitsandbytes may compute NF4 in bfloat16, and transformers lacks the run's 8-bit format.
    assert chats.huggingface("chats") == pytest.approx(printed, rel=1e-2)


@pytest.mark.slow
@pytest.mark.processes
def test_a_split_model(chats):
    check_row("chats", finetune("--agents 2 --stages 2"), chats)


@pytest.mark.parametrize(
    "task",
    [
        {"train": "chats.jsonl"},
        pytest.param({"train": "chats.jsonl", "stages": 2}, marks=pytest.mark.slow),
        pytest.param({"train": "chats.jsonl", "bits": 4, "stages": 1}, marks=pytest.mark.slow),
        pytest.param({"dpo": {}, "stages": 2}, marks=pytest.mark.slow),
        pytest.param({"grpo": GRPO | {"temperature": 0.5}}, marks=pytest.mark.slow),
        pytest.param({"distillation": DISTILLATION}, marks=pytest.mark.slow),
    ],
    ids=["sft", "split", "quantised", "dpo", "grpo", "distillation"],
)
def test_a_language_model_fails_only_while_its_model_differs(root, threads, task):
    write(root, *({"messages": chat(f"{n}?", "Yup")} for n in range(8)))
    with spoil_delivered_models():
        result = train_job(root, task, until={"steps": 1})
    assert (result.exit_code, "gives other outputs" in result.summary["error"]) == (1, True)
    assert train_job(root, task, result.folder, until={"steps": 2}).exit_code == 0
