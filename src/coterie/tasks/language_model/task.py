"""The task that fine-tunes a causal language model, with LoRA or in full."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie.config.language_model import LanguageModelSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.data.base_model import locate
from coterie.data.chat_examples import load_examples
from coterie.data.pretrained import load_config
from coterie.errors import JobError
from coterie.machine.precision import fastest_dtype, is_slow
from coterie.machine.torch_device import best_device
from coterie.runs.signature import InputTensor, Signature
from coterie.tasks.hooks import Progress, TrainingHooks
from coterie.tasks.language_model.attention import check_causal, enable_packing
from coterie.tasks.language_model.loss import mean_loss, summed_losses
from coterie.tasks.language_model.model import (
    initialize_adapter,
    keep_only_adapter_in_state,
    load_base,
    load_base_tokenizer,
    with_adapter,
)
from coterie.tasks.language_model.packing import count_labels
from coterie.types import Batch

MAX_COSTS = 1_000_000  # more would not fit into one message
TOKEN_INPUTS = tuple(
    InputTensor(name=name, datatype="INT64", shape=(-1,))
    for name in ("input_ids", "attention_mask")
)


class LanguageModel:
    """Fine-tunes the model of a job on its examples. The loss is a mean over labelled tokens."""

    kind: ClassVar[str] = "language_model"
    is_weighted = True

    def __init__(self, name: str, spec: LanguageModelSpec, root: str) -> None:
        self.name, self.spec, self.root = name, spec, root
        tokenizer = load_base_tokenizer(spec, root)
        validation = spec.validation
        self.examples = load_examples(
            Path(root, spec.train),
            tokenizer,
            max_length(spec, root),
            Path(root, validation) if isinstance(validation, str) else validation,
        )
        self.signature = Signature(
            inputs=TOKEN_INPUTS,
            is_chat=bool(tokenizer.chat_template),
            tokens_per_sample=self.examples.num_tokens / self.num_train,
        )

    @property
    def args(self) -> Mapping[str, Any]:
        """The keys of the job's `task` section."""
        return self.spec.model_dump(exclude={"kind"})

    @property
    def num_train(self) -> int:
        """The number of training examples."""
        return len(self.examples.train)

    @cached_property
    def examples_digest(self) -> str:
        """A hash of the tokenized examples, by which agents detect that their data differs."""
        total = hashlib.sha256()
        for example in self.examples.train:
            total.update(example["input_ids"].tobytes() + example["labels"].tobytes())
        return total.hexdigest()

    @cached_property
    def sample_costs(self) -> tuple[int, ...]:
        """The tokens of each example, by which steps are divided among agents."""
        examples = self.examples.train if self.num_train <= MAX_COSTS else ()
        return tuple(len(example["input_ids"]) for example in examples)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The precision in which this machine computes."""
        if self.spec.precision == "auto":
            return fastest_dtype(best_device())
        return torch.bfloat16 if self.spec.precision == "bfloat16" else torch.float32

    def build(self) -> nn.Module:
        """Create a model on this machine's device. Models with LoRA share their frozen weights."""
        if self.spec.lora is None:
            return self._load(torch.float32).train()
        _, commit = locate(self.spec, self.root)
        model: nn.Module = with_adapter(self._frozen_base, self.spec.lora, commit)
        initialize_adapter(model, torch.initial_seed())  # the learner has set the job's seed
        keep_only_adapter_in_state(model)
        return model.train()

    @cached_property
    def _frozen_base(self) -> nn.Module:
        return self._load(self.dtype).requires_grad_(False)

    def _load(self, dtype: torch.dtype) -> nn.Module:
        model: Any = load_base(self.spec, self.root, dtype).to(best_device())
        self.check_tokens(len(model.get_input_embeddings().weight))
        check_causal(model, self.spec.model)
        enable_packing(model)
        return model  # type: ignore[no-any-return]

    def check_tokens(self, num_embeddings: int) -> None:
        """Raise JobError if the data contains a token that the model has no embedding for."""
        examples = (*self.examples.train, *self.examples.validation)
        if (largest := max(example["input_ids"].max() for example in examples)) >= num_embeddings:
            raise JobError(
                f"The data contains the token {largest}, but {self.spec.model} has only "
                f"{num_embeddings} embeddings. Use the tokenizer that belongs to the model, or "
                "resize its embeddings and save it again."
            )

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return the examples at `indices`. They are packed when the loss is computed."""
        return Batch([self.examples.train[index] for index in indices], len(indices))

    def weight(self, model: nn.Module, batch: Batch) -> float:
        """Return the number of labelled tokens, by which the gradients of agents are weighted."""
        return count_labels(batch.data)

    def partial_losses(self, model: nn.Module, batch: Batch) -> Iterator[Tensor]:
        """Yield each micro-batch's part of the mean loss."""
        num_labels = count_labels(batch.data)
        return (loss / num_labels for loss in summed_losses(model, batch.data, self.dtype))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean loss, and keep the activations of all micro-batches."""
        return torch.stack([*self.partial_losses(model, batch)]).sum()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return the mean loss on the validation examples."""
        return {TEST_LOSS: mean_loss(model, self.examples.validation, self.dtype)}

    def hooks(self, model: nn.Module, progress: Progress) -> TrainingHooks:
        """Return the hooks that clip the gradient."""
        if self.spec.max_grad_norm is None:
            return TrainingHooks()
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return _Clipping(trained, self.spec.max_grad_norm)

    def remarks(self, model: nn.Module) -> Sequence[str]:
        """Return the warnings about the data and the precision."""
        if not is_slow(torch.device(best_device()), self.dtype):
            return self.examples.notes
        slow = (
            "`task.precision` is bfloat16, in which this device trains many times more slowly "
            "than in float32. Set it to `auto`."
        )
        return (*self.examples.notes, slow)


def max_length(spec: LanguageModelSpec, root: str | Path) -> int:
    """Return the job's `max_length`, or the model's context if that is shorter.

    Raises JobError for an encoder-decoder model, of which transformers would load only one half.
    """
    config = load_config(*locate(spec, root), trust_remote_code=spec.trust_remote_code)
    if config.is_encoder_decoder:
        raise JobError(
            f"{spec.model} has an encoder and a decoder, but this task fine-tunes only causal "
            "language models. Train it as a supervised task with the loss `coterie.own_loss`."
        )
    context = getattr(config.get_text_config(), "max_position_embeddings", None) or 0
    return min(spec.max_length, context) if context > 0 else spec.max_length


@dataclass
class _Clipping(TrainingHooks):
    parameters: list[nn.Parameter]
    max_norm: float

    def before_step(self) -> None:
        nn.utils.clip_grad_norm_(self.parameters, self.max_norm)
