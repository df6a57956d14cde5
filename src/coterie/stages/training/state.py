"""Moves weights, optimizer state and gradients between the coordinator and its stages.

Small tensors share a message and large ones are sliced, so a transfer takes little memory.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.machine.memory_limit import release_freed_memory
from coterie.stages.training.calls import RemoteStage, run_all
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.sharded_state import ShardedState

WEIGHT, GRADIENT = ".weight", ".gradient"  # Any other key names a part of the optimizer's state.
MESSAGE_VALUES = 1 << 20


class Slice(NamedTuple):
    """A range of the flattened values of one of a parameter's tensors."""

    name: str
    key: str
    shape: Sequence[int]
    start: int
    stop: int


def packed(tree: object) -> Tensor:
    """Serialise values that JSON would change, such as tuples and tensors."""
    return torch.frombuffer(bytearray(pack_state(tree)), dtype=torch.uint8)


def unpacked(data: Tensor) -> Any:
    """Restore the result of `packed`."""
    return unpack_state(data.numpy().tobytes())


async def save_stage(stage: RemoteStage, shard_number: int, state: ShardedState) -> None:
    """Add a stage's trained weights and optimizer state to `state`."""
    described = await stage.call("describe")
    for name, key, value in unpacked(described.tensors["plain"]):
        state.add_optimizer_value(name, key, value)
    incomplete: dict[tuple[str, str], Tensor] = {}

    def store(slices: Sequence[Slice], flats: Iterable[Tensor]) -> None:
        for (name, key, shape, start, stop), flat in zip(slices, flats, strict=True):
            whole = incomplete.pop((name, key)) if start else flat.new_empty(shape)
            whole.view(-1)[start:stop] = flat
            if stop < whole.numel():
                incomplete[name, key] = whole
            elif key == WEIGHT:
                state.add_weight(shard_number, name, whole)
            else:
                state.add_optimizer_value(name, key, whole)
        release_freed_memory()  # Each thread of the pool would otherwise keep what it has freed.

    for slices in _messages(e for e in described.values["entries"] if e[1] != GRADIENT):
        response = await stage.call("read", {"slices": slices})
        await asyncio.to_thread(store, slices, response.tensors.values())


async def restore_stage(stage: RemoteStage, state: ShardedState) -> None:
    """Give a stage the weights and optimizer state of its parameters."""
    entries = (await stage.call("describe")).values["entries"]
    weights, plain, opened = state.weights, [], dict[tuple[str, str], Tensor]()

    def read_entries() -> Iterator[tuple[str, str, Sequence[int]]]:
        for name in (name for name, key, _ in entries if key == WEIGHT):
            for key in (WEIGHT, *state.optimizer_keys(name)):
                value = weights.read(name) if key == WEIGHT else state.optimizer_value(name, key)
                if isinstance(value, Tensor):
                    opened[name, key] = value
                    yield name, key, value.shape
                else:
                    plain.append([name, key, value])
                del value

    def take(name: str, key: str, shape: Sequence[int], start: int, stop: int) -> Tensor:
        value = opened.pop((name, key)) if stop == math.prod(shape) else opened[name, key]
        return value.reshape(-1)[start:stop].clone()

    messages = _messages(read_entries())
    while slices := await asyncio.to_thread(lambda: next(messages, None)):
        tensors = {str(number): take(*each) for number, each in enumerate(slices)}
        await stage.call("write", {"slices": slices}, tensors)
    await stage.call("finish_restore", tensors={"plain": packed(plain)})


async def sum_gradients(replicas: Sequence[RemoteStage]) -> None:
    """Give each replica of a shard the sum of their gradients."""
    described = await run_all(stage.call("describe") for stage in replicas)
    entries = {e[0]: e for each in described for e in each.values["entries"] if e[1] == GRADIENT}
    for slices in _messages(entries.values()):
        values = {"slices": slices}
        total, *others = await run_all([stage.call("read", values) for stage in replicas])
        for other in others:
            for number, flat in other.tensors.items():
                total.tensors[number] += flat
        await run_all([stage.call("write", values, total.tensors) for stage in replicas])


def _messages(entries: Iterable[tuple[str, str, Sequence[int]]]) -> Iterator[list[Slice]]:
    """Divide tensors, given by parameter, key and shape, into the slices of successive messages."""
    slices, num_values = [], 0
    for name, key, shape in entries:
        size = math.prod(shape)
        for start in range(0, max(1, size), MESSAGE_VALUES):
            slices.append(Slice(name, key, shape, start, min(size, start + MESSAGE_VALUES)))
            # Counting the whole tensor sends the end of a large one before the next one is read.
            if (num_values := num_values + size) >= MESSAGE_VALUES:
                yield slices
                slices, num_values = [], 0
    if slices:
        yield slices
