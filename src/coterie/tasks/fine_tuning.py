"""The task that fine-tunes a causal language model, with LoRA or in full."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie.config.chat_options import USUAL_TOKENS, Vision
from coterie.config.data_names import listed
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.config.support import unsupported
from coterie.config.task_specs import TEST_LOSS
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.loading import load_config, max_positions
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.llm.chat.image_inputs import job_vision
from coterie.llm.models.compact_state import is_compact
from coterie.llm.models.description import trains_only_encoders
from coterie.llm.models.model import (
    initialize_adapter,
    keep_only_adapter_in_state,
    load_base,
    load_base_tokenizer,
)
from coterie.llm.models.size import model_size
from coterie.llm.training.attention import check_causal, enable_packing, is_packed, unpacked_warning
from coterie.llm.training.fused_layers import fuse_layers
from coterie.llm.training.lora_targets import with_adapter
from coterie.llm.training.loss import summed_losses
from coterie.llm.training.new_tokens import (
    AddedTokens,
    describe_tokens,
    unlearnt_tokens,
    with_tokens,
)
from coterie.llm.training.packing import count_labels
from coterie.llm.training.row_limiter import RowLimiter
from coterie.llm.training.start_adapter import StartAdapter
from coterie.llm.training.step_memory import MAX_EXAMPLE_TOKENS, RowLimits, choose_row_limits
from coterie.llm.training_data.chat_examples import (
    ChatExamples,
    Example,
    image_files,
    load_job_examples,
)
from coterie.machine.compute.less_memory import with_less_memory
from coterie.machine.compute.memory_limit import own_limit_bytes, share_bytes
from coterie.machine.compute.precision import (
    slow_setting_warning,
    training_dtype,
)
from coterie.machine.compute.torch_device import best_device, device_free_bytes, used_bytes
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.model_split import Training, describe_compact_state
from coterie.runs.log.event_text import join_some
from coterie.runs.signature import InputTensor, Signature
from coterie.tasks.base import MAX_COSTS
from coterie.tasks.datasets.samples import read_samples
from coterie.tasks.hooks import NormClipping, Progress, TrainingHooks
from coterie.tasks.sharing.loading import LoadedData, load_data
from coterie.types import Batch

TOKEN_INPUTS = tuple(
    InputTensor(name=name, datatype="INT64", shape=(-1,))
    for name in ("input_ids", "attention_mask")
)

MAX_VALIDATION_BATCH = 16
NUM_VALIDATION_BATCHES = 64  # Their losses give the uncertainty of a comparison.


class LanguageModel:
    """Fine-tunes the model of a job on its examples. The loss is a mean over labelled tokens."""

    kind: ClassVar[str] = "language_model"
    is_weighted = True
    examples: ChatExamples  # Agents use `train` instead, because they may lack the file.

    def __init__(self, name: str, spec: LanguageModelSpec, root: str) -> None:
        if spec.objective is not None:
            raise JobError(unsupported("post-training/commands"))
        self.name = name
        self.spec = spec
        self.root = root
        self.limiter = RowLimiter()
        self.batch_losses: list[tuple[float, int]] = []  # the last evaluation's sums and labels
        data = load_data(", ".join(listed(spec.train)), self._read)
        self.train, self._validation = data.datasets
        self._summary = data.summary
        self._notes = data.notes
        self._unpacked = ""  # a warning, once the model has been loaded
        self.has_images: bool = data.summary["has_images"]
        # Agents compare this hash of the tokenized examples.
        self.examples_digest: str = data.summary["digest"]
        # Steps are divided among agents by the tokens of each example.
        self.sample_costs: tuple[int, ...] = tuple(data.summary["lengths"])
        self.signature = Signature(
            inputs=TOKEN_INPUTS,
            is_chat=data.summary["is_chat"],
            template_options=data.summary["template_options"],
            tokens_per_sample=data.summary["num_tokens"] / self.num_train,
        )

    def _read(self) -> LoadedData:
        spec = self.spec
        root = self.root
        tokenizer = load_base_tokenizer(spec, root)
        self.examples = examples = load_job_examples(spec, root, tokenizer, max_length(spec, root))
        summary = _summarize(examples) | {
            "is_chat": bool(tokenizer.chat_template),
            "template_options": dict(examples.template_options),
            **token_summary((*examples.train, *examples.validation), spec, tokenizer),
        }
        notes = (*examples.choice, *examples.notes)
        return LoadedData([*map(_sendable, (examples.train, examples.validation))], summary, notes)

    @property
    def args(self) -> Mapping[str, Any]:
        """The keys of the job's `task` section."""
        return self.spec.model_dump(exclude={"kind"})

    @property
    def num_train(self) -> int:
        """The number of training examples."""
        return len(self.train)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The precision in which this machine computes."""
        return training_dtype(self.spec.precision, best_device())

    def build(self) -> nn.Module:
        """Create a model on this machine's device. Models with LoRA share their frozen weights."""
        model = (
            self._load(torch.float32) if self.spec.lora is None else self._adapted(self.spec.lora)
        )
        if device_of(model).type == "cuda":
            fuse_layers(model)
        return model.train()

    def _adapted(self, lora: LoraSpec) -> nn.Module:
        _, commit = locate(self.spec, self.root)
        model: nn.Module = with_adapter(self._frozen_base, lora, commit)
        if not self.has_images and trains_only_encoders(model):
            raise JobError(
                "`task.lora.modules` names only layers of an encoder, but the data has no images. "
                "Add layers of the text model, such as q_proj, or remove `modules`."
            )
        # The learner has set the job's seed.
        initialize_adapter(model, torch.initial_seed(), lora.tokens or ())
        if self._start:
            self._start.load_into(model, lora)
        keep_only_adapter_in_state(model)
        return model

    @cached_property
    def _start(self) -> StartAdapter | None:
        return StartAdapter.of(self.spec, self.root)

    @cached_property
    def _frozen_base(self) -> nn.Module:
        return self._load(self.dtype).requires_grad_(False)

    def _load(self, dtype: torch.dtype) -> nn.Module:
        model: Any = load_base(self.spec, self.root, dtype, best_device())
        self.check_tokens(len(model.get_input_embeddings().weight))
        check_causal(model, self.spec.model)
        enable_packing(model)
        self._unpacked = unpacked_warning(is_packed(model), model.num_parameters())
        return model  # type: ignore[no-any-return]

    def check_tokens(self, num_embeddings: int) -> None:
        """Raise JobError if the data contains a token that the model has no embedding for."""
        if (largest := self._summary["max_token"]) >= num_embeddings:
            raise JobError(
                f"The data contains the token {largest}, but {self.spec.model} has only "
                f"{num_embeddings} embeddings. Use the tokenizer that belongs to the model, or "
                "resize its embeddings and save it again."
            )

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        """Check that the adapter trains every token that the base model has never learnt.

        Returns the notes on those tokens, or on an optimizer state in 8 bits.
        """
        spec = self.spec
        if num_compact := sum(each.numel() for each in model.parameters() if is_compact(each)):
            return [describe_compact_state(num_compact)]
        if spec.lora is None or not _trains_new_tokens(spec):
            return []
        tokens = AddedTokens(*self._summary["added_tokens"])
        if missing := unlearnt_tokens(ModelSource.of(spec, self.root), spec.lora, tokens):
            names = load_base_tokenizer(spec, self.root).convert_ids_to_tokens(missing)
            raise JobError(
                "The data has tokens that the base model has never learnt, and the adapter does "
                f"not train their embeddings: {join_some(names, ', ')}. Start a new run with "
                f"`task.lora.tokens: {sorted([*(spec.lora.tokens or ()), *missing])}` in the job."
            )
        return [*self._summary["token_lines"]]

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Return the examples at `indices`. They are packed when the loss is computed."""
        return Batch(read_samples(self.train, indices), len(indices))

    def weight(self, model: nn.Module, batch: Batch) -> float:
        """Return the number of labelled tokens, by which the gradients of agents are weighted."""
        return count_labels(batch.data)

    def partial_losses(self, model: nn.Module, batch: Batch) -> Iterator[Tensor]:
        """Yield each micro-batch's part of the mean loss."""
        num_labels = count_labels(batch.data)
        return (loss / num_labels for loss in self._summed_losses(model, batch.data))

    def _summed_losses(self, model: nn.Module, examples: Sequence[Example]) -> Iterator[Tensor]:
        # A received example must not name a file on this machine.
        if any(not isinstance(i, bytes) for each in examples for i in each.get("images", ())):
            raise JobError("The run sent a path in place of an image. Do not join this run.")
        if self.limiter.limits is None and (device := device_of(model)).type != "cpu":
            self.limiter.limits = self._planned_limits(device.type)
        return summed_losses(model, examples, self.dtype, self._vision, self.limiter)

    def _planned_limits(self, device: str) -> RowLimits:
        """Choose micro-batches for this agent's part of a GPU, as the planner has assumed."""
        spec = self.spec
        gpu_bits = 8 * self.dtype.itemsize
        size = model_size(ModelSource.of(spec, self.root), spec.lora)
        work = Training(MAX_EXAMPLE_TOKENS, spec.planned_tokens, 1, trains_all=spec.lora is None)
        work = replace(work, optimizer_bits=8 if spec.optimizer_bits == 8 else 32)
        total_bytes = device_free_bytes(device) + used_bytes(device)
        room_bytes = share_bytes(own_limit_bytes(), total_bytes, 1)
        encoder_bytes = size.encoder_params * (4 if work.trains_all else self.dtype.itemsize)
        return choose_row_limits(size, work, gpu_bits, room_bytes - encoder_bytes)

    def use_less_memory(self) -> bool:
        """Recompute activations or shrink the micro-batches, after one has run out of memory."""
        return self.limiter.reduce()

    @cached_property
    def _vision(self) -> Vision | None:
        return job_vision(self.spec, self.root) if self.has_images else None

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean loss, and keep the activations of all micro-batches."""
        return torch.stack([*self.partial_losses(model, batch)]).sum()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return the mean loss on the validation examples."""
        with eval_mode(model):
            return self.combine_scores(output for _, output in self.score_batches(model))

    @property
    def is_divisible(self) -> bool:
        """Whether agents can share an evaluation, which they always can."""
        return True

    @property
    def test_samples(self) -> Any:
        """The validation examples, which an agent may have to receive before it evaluates."""
        return self._validation

    @property
    def num_test(self) -> int:
        """The number of validation examples."""
        return len(self._validation)

    @property
    def score_batch_size(self) -> int:
        """The number of examples in a validation batch."""
        return min(MAX_VALIDATION_BATCH, self.num_test // NUM_VALIDATION_BATCHES or 1)

    def score_batches(
        self, model: nn.Module, bounds: Sequence[int] = ()
    ) -> Iterator[tuple[int, Any]]:
        """Yield each validation batch's size with its summed loss and its number of labels."""
        num = self.num_test
        for start, stop in pairwise(bounds or (*range(0, num, self.score_batch_size), num)):
            examples = read_samples(self._validation, range(start, stop))
            loss_sum = with_less_memory(
                partial(self._loss_sum, model, examples), self.limiter.reduce
            )
            yield stop - start, (loss_sum, count_labels(examples))

    def _loss_sum(self, model: nn.Module, examples: Sequence[Example]) -> float:
        return math.fsum(torch.stack([*self._summed_losses(model, examples)]).tolist())

    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]:
        """Compute the mean loss from the outputs of `score_batches`."""
        self.batch_losses = [(float(loss), int(count)) for loss, count in outputs]
        losses, counts = zip(*self.batch_losses, strict=True)
        return {TEST_LOSS: math.fsum(losses) / sum(counts)}

    def hooks(self, model: nn.Module, progress: Progress) -> TrainingHooks:
        """Return the hooks that clip the gradient."""
        return NormClipping(model, self.spec.max_grad_norm)

    def remarks(self, model: nn.Module) -> Sequence[str]:
        """Return the warnings about the data, packing, the memory and the precision."""
        slow = slow_setting_warning(torch.device(best_device()), self.dtype)
        remarks = (*self._notes, self._unpacked, *self.limiter.warnings, slow)
        return tuple(filter(None, remarks))


@dataclass(frozen=True)
class _WithImageFiles:
    """Reads the images of an example when it is fetched, so that any agent can be sent them."""

    examples: Sequence[Example]

    def __len__(self) -> int:
        return len(self.examples)

    def __getitem__(self, index: int) -> Example:
        example = self.examples[index]
        return {**example, "images": image_files(example)} if "images" in example else example


def _sendable(examples: Sequence[Example]) -> Any:
    return _WithImageFiles(examples) if any("images" in each for each in examples) else examples


def _digest(examples: Sequence[Example]) -> str:
    digest = hashlib.sha256()
    for example in examples:
        digest.update(example["input_ids"].tobytes() + example["labels"].tobytes())
        digest.update(example.get("images_digest", "").encode())
    return digest.hexdigest()


def _summarize(examples: ChatExamples) -> dict[str, Any]:
    """Compute everything that needs all examples, for agents that receive only some of them."""
    train = examples.train
    return {
        "digest": _digest(train),
        "test_digest": _digest(examples.validation),
        "lengths": [len(each["input_ids"]) for each in train] if len(train) <= MAX_COSTS else [],
        "num_tokens": examples.num_tokens,
        "has_images": any("images" in each for each in (*train, *examples.validation)),
        "max_token": max(int(each["input_ids"].max()) for each in (*train, *examples.validation)),
    }


def token_summary(
    examples: Iterable[Example], spec: LanguageModelSpec, tokenizer: Any
) -> dict[str, Any]:
    """Return what `check_learning` needs to know about the examples."""
    added = AddedTokens.of(examples, tokenizer)
    return {"added_tokens": [*added], "token_lines": describe_tokens(spec.lora, tokenizer)}


def _trains_new_tokens(spec: LanguageModelSpec) -> bool:
    return spec.chat_options.data_version > 4 and spec.model_version != 1


def fitted_to_examples(
    spec: LanguageModelSpec,
    root: str | Path,
    tokenizer: Any,
    examples: Sequence[Example],
    is_resumed: bool = False,
) -> LanguageModelSpec:
    """Fill in the length of the longest example, and the tokens that a new adapter has to learn."""
    longest = max((len(each["input_ids"]) for each in examples), default=0)
    is_long = spec.max_length is None and longest > USUAL_TOKENS
    spec = spec.model_copy(update={"longest_tokens": longest if is_long else None})
    if is_resumed or spec.lora is None or not _trains_new_tokens(spec):
        return spec
    lora = with_tokens(ModelSource.of(spec, root), spec.lora, AddedTokens.of(examples, tokenizer))
    return spec.model_copy(update={"lora": lora})


def max_length(spec: LanguageModelSpec, root: str | Path) -> int:
    """Return the job's `max_length`, or the model's context if that is shorter or it has none.

    Raises JobError for an encoder-decoder model, of which transformers would load only one half.
    """
    config = load_config(*locate(spec, root), trust_remote_code=spec.trust_remote_code)
    if config.is_encoder_decoder:
        raise JobError(
            f"{spec.model} has an encoder and a decoder, but this task fine-tunes only causal "
            "language models. Train it as a supervised task with the loss `coterie.own_loss`."
        )
    context = max_positions(config.get_text_config())
    return min(spec.max_length or MAX_EXAMPLE_TOKENS, max(0, context) or MAX_EXAMPLE_TOKENS)
