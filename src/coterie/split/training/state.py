"""Moves weights, optimizer state and gradients between the coordinator and its stages.

Small tensors share a message and large ones are sliced, so a transfer takes little memory. Only
as many messages are in flight as the link needs to stay busy.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.cluster.workers.concurrency import Window, run_all
from coterie.cluster.workers.wire import Message
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.split.training.calls import RemoteStage
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.sharded_state import ShardedState
from coterie.types import BYTES_PER_VALUE

# Any other key names a part of the optimizer's state.
WEIGHT = ".weight"
GRADIENT = ".gradient"
MESSAGE_VALUES = 1 << 20
BACKGROUND_VALUES = 1 << 18  # in a message behind which activations may have to wait


class Slice(NamedTuple):
    """A range of the flattened values of one of a parameter's tensors."""

    name: str
    key: str
    shape: Sequence[int]
    start: int
    stop: int


class Transfer(NamedTuple):
    """The size and the duration of a stage's snapshot."""

    num_bytes: int
    seconds: float


def packed(tree: object) -> Tensor:
    """Serialise values that JSON would change, such as tuples and tensors."""
    return torch.frombuffer(bytearray(pack_state(tree)), dtype=torch.uint8)


def unpacked(data: Tensor) -> Any:
    """Restore the result of `packed`."""
    return unpack_state(data.numpy().tobytes())


async def save_stage(
    stage: RemoteStage, described: Message, shard_number: int, state: ShardedState, is_urgent: bool
) -> Transfer:
    """Add what a stage holds to `state`. Only an urgent transfer fills the link."""
    for name, key, value in unpacked(described.tensors["plain"]):
        state.add_optimizer_value(name, key, value)
    incomplete: dict[tuple[str, str], Tensor] = {}
    num_bytes = 0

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

    async def read(slices: Sequence[Slice]) -> tuple[Sequence[Slice], Message]:
        return slices, await stage.call("read", {"slices": slices})

    async def receive(read: tuple[Sequence[Slice], Message]) -> None:
        nonlocal num_bytes
        num_bytes += sum(each.nbytes for each in read[1].tensors.values())
        await asyncio.to_thread(store, read[0], read[1].tensors.values())

    began_s = time.perf_counter()
    max_values = MESSAGE_VALUES if is_urgent else min(MESSAGE_VALUES, BACKGROUND_VALUES)
    async with Window(stage.agent.window_bytes if is_urgent else 0, receive) as window:
        for slices in _messages(described.values["entries"], max_values):
            await window.add(read(slices), _size_bytes(slices))
    return Transfer(num_bytes, time.perf_counter() - began_s)


async def restore_stage(stage: RemoteStage, state: ShardedState) -> None:
    """Give a stage the weights and optimizer state of its parameters."""
    entries = (await stage.call("describe")).values["entries"]
    weights = state.weights
    plain = []
    opened = dict[tuple[str, str], Tensor]()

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

    messages = _messages(read_entries(), MESSAGE_VALUES)
    async with Window[Message](stage.agent.window_bytes) as window:
        while slices := await asyncio.to_thread(lambda: next(messages, None)):
            tensors = {str(number): take(*each) for number, each in enumerate(slices)}
            await window.add(stage.call("write", {"slices": slices}, tensors), _size_bytes(slices))
        await window.add(stage.call("finish_restore", tensors={"plain": packed(plain)}), 0)


async def sum_gradients(replicas: Sequence[RemoteStage]) -> None:
    """Give each replica of a shard the sum of their gradients."""
    described = await run_all(stage.call("describe") for stage in replicas)
    entries = {e[0]: e for each in described for e in each.values["entries"] if e[1] == GRADIENT}

    async def add_up(values: Mapping[str, Any]) -> None:
        total, *others = await run_all([stage.call("read_slices", values) for stage in replicas])
        for other in others:
            for number, flat in other.tensors.items():
                total.tensors[number] += flat
        await run_all([stage.call("write", values, total.tensors) for stage in replicas])

    async with Window[None](max(stage.agent.window_bytes for stage in replicas)) as window:
        for slices in _messages(entries.values(), MESSAGE_VALUES):
            await window.add(add_up({"slices": slices}), _size_bytes(slices))


async def copy_parameters(
    source: RemoteStage, targets: Sequence[RemoteStage], names: Collection[str]
) -> None:
    """Give other replicas of a shard some weights of one, and the optimizer's tensors for them."""
    described = await source.call("describe")
    entries = [each for each in described.values["entries"] if each[0] in names]

    async def copy(values: Mapping[str, Any]) -> None:
        tensors = (await source.call("read_slices", values)).tensors
        await run_all(stage.call("write", values, tensors) for stage in targets)

    async with Window[None](source.agent.window_bytes) as window:
        for slices in _messages(entries, MESSAGE_VALUES):
            await window.add(copy({"slices": slices}), _size_bytes(slices))


def _size_bytes(slices: Sequence[Slice]) -> int:
    return BYTES_PER_VALUE * sum(each.stop - each.start for each in slices)


def _messages(
    entries: Iterable[tuple[str, str, Sequence[int]]], max_values: int
) -> Iterator[list[Slice]]:
    """Divide tensors, given by parameter, key and shape, into the slices of successive messages."""
    slices = []
    num_values = 0
    for name, key, shape in entries:
        size = math.prod(shape)
        for start in range(0, max(1, size), max_values):
            slices.append(Slice(name, key, shape, start, min(size, start + max_values)))
            # Counting the whole tensor sends the end of a large one before the next one is read.
            if (num_values := num_values + size) >= max_values:
                yield slices
                slices = []
                num_values = 0
    if slices:
        yield slices
