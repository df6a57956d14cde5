"""Measures a user's own model and tests its split, while its weights stay on disk."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from coterie.errors import JobError
from coterie.llm.models.skeleton import placeholder, tensors_of
from coterie.model_split import ModelSize, PartSize, Shard
from coterie.split.shards.loading import ENDS, own_tensors
from coterie.split.shards.own_model import ModelOnDisk
from coterie.split.shards.passes import Forward, PartialPasses
from coterie.tasks.outputs import extract_predictions

VALUE_BYTES = 4


@dataclass(frozen=True)
class CheckedModel:
    """What a trial of a model has shown. In `size`, each sample counts as one token."""

    size: ModelSize
    predictions: Tensor
    is_random: bool  # in training
    trains_embedding: bool  # whether the first block's input needs a gradient


def check_own_model(whole: ModelOnDisk, inputs: Tensor) -> CheckedModel:
    """Try a model on a few samples, and raise JobError if a split would change its results."""
    model = whole.model
    passes = PartialPasses(model, whole.blocks, range(0))

    def forward() -> Tensor:
        if isinstance(found := extract_predictions(model(inputs.clone())), Tensor):
            return found
        raise _refusal(f"it returns a {type(found).__name__}", "Return one tensor")

    with whole.disk:
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        size = _measure(whole, forward, len(inputs))
        _check_stateless(model, buffers)
        passes.detect_outputs(forward)
        trains_embedding = passes.before(forward).requires_grad
        with torch.no_grad():
            predictions = _compare(whole, passes, forward)
            is_random = not _is_close(passes.whole(forward, seed=1)[0], predictions)
            model.eval()
            _compare(whole, passes, forward)
    # A small dropout probability may have had no effect on these few samples.
    is_random |= any("Drop" in type(m).__name__ and getattr(m, "p", 1) for m in model.modules())
    return CheckedModel(size, predictions, is_random, trains_embedding)


def _check_stateless(model: nn.Module, before: dict[str, Tensor]) -> None:
    remedy = "Use a layer without batch statistics, such as nn.LayerNorm or nn.GroupNorm"
    for name, module in model.named_modules():
        if "BatchNorm" in type(module).__name__ and hasattr(module, "momentum") and module.training:
            raise _refusal(f"{name} would normalize each micro-batch separately", remedy)
    stored = model.state_dict()
    for name, buffer in model.named_buffers():
        is_resized = name not in before or before[name].shape != buffer.shape
        # A buffer that grows and is not stored is a cache, such as one of position embeddings.
        if (name in stored) if is_resized else not buffer.equal(before[name]):
            raise _refusal(f"its buffer {name} changes during training", remedy)


def _compare(whole: ModelOnDisk, passes: PartialPasses, forward: Forward) -> Tensor:
    """Run each part without the weights of the others, and return the model's predictions."""
    predictions, states = passes.whole(forward)
    with _only(whole, Shard(0, 0, has_ends=False)):
        passes.whole(forward)  # Anything that a block leaves in an attribute is now NaN.
    remedy = "Pass everything that is learned through the first argument and output of each block"
    for index in reversed(range(len(whole.blocks))):
        passes.own = range(index, index + 1)
        with _only(whole, Shard(index, index + 1, has_ends=False)):
            if not _is_close(passes.through(forward, states[index], False, 0), states[index + 1]):
                raise _refusal(f"block {index} needs more than the previous block's output", remedy)
    with _only(whole, Shard(0, 0, has_ends=False)):
        passes.whole(forward)
    with _only(whole, ENDS):
        if not _is_close(passes.before(forward), states[0]):
            raise _refusal("the first block's input cannot be reproduced", "Draw only from torch")
        if not _is_close(passes.after(forward, states[-1]), predictions):
            raise _refusal("its predictions need more than the last block's output", remedy)
    found: Tensor = predictions
    return found


@contextmanager
def _only(whole: ModelOnDisk, shard: Shard) -> Iterator[None]:
    """Replace the tensors that a shard would not hold by placeholders."""
    others = {*tensors_of(whole.model)} - own_tensors(whole.model, whole.blocks, shard)
    values = {tensor: tensor.data for tensor in others}
    for tensor in others:
        tensor.data = placeholder(tensor, tensor.device)
    try:
        yield
    finally:
        for tensor in others:
            tensor.data = values[tensor]


class _Costs:
    """Attributes operations and saved activations to the block that is running, or to None."""

    def __init__(self, model: nn.Module) -> None:
        self.counter = FlopCounterMode(display=False)
        self.flops: dict[nn.Module | None, int] = defaultdict(int)
        self.saved_bytes: dict[nn.Module | None, int] = defaultdict(int)
        self.hidden_bytes = 0
        self._weights = {tensor.untyped_storage().data_ptr() for tensor in tensors_of(model)}
        self._saved: dict[int, Any] = {}  # kept until the block ends, so that addresses are unique

    def save(self, tensor: Tensor) -> None:
        if (storage := tensor.untyped_storage()).data_ptr() not in self._weights:
            self._saved[storage.data_ptr()] = storage

    def end_part(self, part: nn.Module | None, arguments: Any = (), outputs: Any = None) -> None:
        self.flops[part] += self.counter.get_total_flops() - sum(self.flops.values())
        self.saved_bytes[part] += sum(storage.nbytes() for storage in self._saved.values())
        self._saved.clear()
        sizes = (each.nbytes for each in (*arguments[:1], outputs) if isinstance(each, Tensor))
        self.hidden_bytes = max([self.hidden_bytes, *sizes])


def _measure(whole: ModelOnDisk, forward: Forward, num_samples: int) -> ModelSize:
    costs = _Costs(whole.model)
    with ExitStack() as hooks, costs.counter:
        for block in whole.blocks:
            hooks.enter_context(block.register_forward_pre_hook(lambda *_: costs.end_part(None)))
            hooks.enter_context(block.register_forward_hook(costs.end_part))
        with torch.autograd.graph.saved_tensors_hooks(costs.save, lambda nothing: nothing):
            num_outputs = forward().numel() // num_samples
        costs.end_part(None)

    def part_size(part: nn.Module | None, tensors: Collection[Tensor]) -> PartSize:
        sizes = [tensor.nbytes // VALUE_BYTES for tensor in tensors]
        return PartSize(
            params=sum(sizes),
            active_params=max(1, costs.flops[part] // (2 * num_samples)),
            largest_params=max(sizes, default=0),
            saved_values=costs.saved_bytes[part] // (VALUE_BYTES * num_samples),
        )

    blocks = tuple(part_size(block, tensors_of(block)) for block in whole.blocks)
    ends = part_size(None, own_tensors(whole.model, whole.blocks, ENDS))
    width = max(1, costs.hidden_bytes // (VALUE_BYTES * num_samples))
    return ModelSize(blocks, ends, width, num_outputs, 8 * VALUE_BYTES)


def _is_close(found: Tensor, expected: Tensor) -> bool:
    return found.shape == expected.shape and torch.allclose(found, expected, 1e-5, 1e-7)


def _refusal(problem: str, remedy: str) -> JobError:
    return JobError(
        f"The model cannot be split, because {problem}. {remedy}, or remove `task.blocks`."
    )
