"""Traces what the blocks of a language model read besides the hidden state.

Each tensor of a forward pass is labelled with its origins, which are the tokens and the blocks
that it was computed from. This finds state that blocks share, however the model passes it around.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.llm.models.skeleton import tensors_of
from coterie.llm.training.attention import row_arguments
from coterie.split.shards.passes import Key, by_key, call_with

TOKENS = -1  # an origin beside the numbers of the blocks
NUM_TOKENS = 8
# These functions use only the shape, type or device of their second tensor.
IGNORE_OTHER = frozenset({"to", "type_as", "expand_as", "view_as", "reshape_as"})
READ_VALUES = frozenset(
    {"item", "tolist", "equal", "__bool__", "__int__", "__float__", "__index__"}
)
OPERATORS = ("add", "sub", "mul", "truediv", "floordiv", "pow", "and", "or", "xor")
WRITE = frozenset({"__setitem__", *(f"__i{name}__" for name in OPERATORS)})


@dataclass(frozen=True)
class Flow:
    """The dependencies of a model's blocks, which do not change with its width."""

    cuts: tuple[int, ...]  # the valid ones, each as the number of blocks before it
    side_inputs: tuple[tuple[Key, ...], ...]  # by block, the arguments that embeddings provide
    needs_tokens: bool


def trace_flow(model: Any, blocks: Sequence[nn.Module]) -> Flow:
    """Run a model whose parameters all require gradients, and return what its blocks have read."""
    tokens_T = torch.arange(1, NUM_TOKENS + 1)
    tracer = _Tracer(len(blocks))
    tracer.label(tokens_T, {TOKENS})
    for index, block in enumerate(blocks):
        for tensor in tensors_of(block):
            tracer.label(tensor, {index})
        block.forward = functools.partial(tracer.visit, index, block.forward)
    try:
        with torch.enable_grad(), tracer:
            model(**row_arguments(tokens_T, [NUM_TOKENS]))
    finally:
        for block in set(blocks):
            del block.forward
    groups = [(read - {TOKENS}) | {index} for index, read in enumerate(tracer.read)]
    crossed = {cut for group in groups for cut in range(min(group) + 1, max(group) + 1)}
    return Flow(
        cuts=tuple(cut for cut in range(1, len(blocks) + 1) if cut not in crossed),
        side_inputs=tuple(tracer.side_inputs),
        needs_tokens=any(TOKENS in read for read in tracer.read),
    )


class _Tracer(TorchFunctionMode):
    """Labels memory instead of tensors, so that views and changes in place are followed."""

    def __init__(self, num_blocks: int) -> None:
        super().__init__()
        self.read: list[set[int]] = [set() for _ in range(num_blocks)]
        self.side_inputs: list[tuple[Key, ...]] = [()] * num_blocks
        self._labels: dict[int, tuple[set[int], Tensor]] = {}  # The tensor keeps its address taken.
        self._block: int | None = None

    def label(self, tensor: Tensor, origins: set[int]) -> None:
        if address := _address(tensor):
            self._labels[address] = self._origins(tensor) | origins, tensor

    def visit(self, index: int, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a block on unlabelled copies of the arguments that can be sent to another agent."""
        arguments = by_key(args, kwargs)
        self.side_inputs[index] = tuple(
            key for key, value in arguments.items() if key != 0 and self._is_embedded(value)
        )
        for key in (0, *self.side_inputs[index]):
            if isinstance(arguments.get(key), Tensor):
                arguments[key] = arguments[key].clone()
                self._labels.pop(_address(arguments[key]), None)
        self._block = index
        try:
            return call_with(forward, arguments)
        finally:
            self._block = None

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        inputs = [*_tensors([args, kwargs])]
        outputs = [*_tensors(result)]
        writes = name in WRITE or (name.endswith("_") and not name.endswith("__"))
        if not (outputs or writes or name in READ_VALUES):
            return result
        used = inputs[:1] if name in IGNORE_OTHER else inputs
        if name.startswith("new_") or name.endswith("_like"):
            used = inputs[1:]
        origins: set[int] = set().union(*map(self._origins, used))
        if self._block is not None:
            self.read[self._block] |= origins
            origins = {self._block}
        viewed = {_address(each) for each in inputs}
        new = [each for each in outputs if _address(each) not in viewed]
        for tensor in inputs[:1] if writes else new:
            self.label(tensor, origins)
        return result

    def _is_embedded(self, value: object) -> bool:
        """Return whether a value was computed from the tokens with weights outside the blocks."""
        return (
            isinstance(value, Tensor) and value.requires_grad and self._origins(value) == {TOKENS}
        )

    def _origins(self, tensor: Tensor) -> set[int]:
        return self._labels.get(_address(tensor), (set(), None))[0]


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout == torch.strided else 0


def _tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(each)
