"""Gives an agent the pretrained weights of its shard, from the Hub or from the coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

import torch

from coterie.data.pretrained.model_cache import DISK_REMEDY
from coterie.data.pretrained.weights import (
    ModelSource,
    cached_tensors,
    local_weights,
    open_weights,
    tensor_listing,
)
from coterie.data.pretrained.weights_cache import CachedTensor, cache_file
from coterie.data.pretrained.weights_files import TensorPlace, bytes_of
from coterie.errors import JobError
from coterie.stages.wire import Message
from coterie.stages.worker import StageContext, command
from coterie.transport.fetch.files import block_hash
from coterie.transport.fetch.progress import TransferProgress, check_free_space

if TYPE_CHECKING:
    from coterie.stages.pool import RemoteAgent


class WeightsService:
    """Fills an agent's cache of weights."""

    def __init__(self, context: StageContext) -> None:
        self._tensors: dict[tuple[str, str], CachedTensor] = {}  # by model and name
        self._transfers: dict[tuple[str, str], Generator[bool, memoryview, None]] = {}
        self._progress: dict[str, TransferProgress] = {}  # by model
        self._reaches_hub: dict[str, bool] = {}

    @command
    def missing(self, request: Message) -> Message:
        """Return those of the named tensors that this machine does not have."""
        source = ModelSource.from_json(request.values["source"])
        if local_weights(source) is not None:
            return Message({"names": [], "model": ""})
        source.cache.write_listing(request.values["listing"])
        tensors, model = cached_tensors(source), source.cache.folder.name
        names = [name for name in request.values["names"] if not tensors[name].is_present]
        self._tensors |= {(model, name): tensors[name] for name in names}
        num_bytes, what = sum(tensors[n].info.num_bytes for n in names), f"layers of {source.name}"
        check_free_space(source.cache.folder, num_bytes, what, DISK_REMEDY)
        self._progress[model] = TransferProgress(what, num_bytes)
        self._reaches_hub.pop(model, None)
        return Message({"names": names, "model": model})

    @command
    def download(self, request: Message) -> Message:
        """Try to download a tensor from the Hub, which this machine may be unable to reach."""
        model = request.values["model"]
        tensor = self._tensors[model, request.values["name"]]
        if model not in self._reaches_hub:
            self._reaches_hub[model] = tensor.origin is not None and tensor.origin.is_reachable()
        if self._reaches_hub[model]:
            with suppress(JobError):
                tensor.fetch()
                self._progress[model].add(tensor.info.num_bytes)
                return Message({"is_done": True})
        return Message({"is_done": False})

    @command
    def receive(self, request: Message) -> None:
        """Store the next block of a tensor. A first block discards an unfinished transfer."""
        key = request.values["model"], request.values["name"]
        block = bytes_of(request.tensors["block"])
        if block_hash(block) != request.values["sha256"]:
            raise JobError(f"The weight {key[1]} was damaged on its way here. Join again.")
        if request.values["is_first"]:
            self._transfers[key] = _receive(self._tensors[key])
            next(self._transfers[key])
        if self._transfers[key].send(block):
            del self._transfers[key]
        self._progress[key[0]].add(len(block))


def _receive(tensor: CachedTensor) -> Generator[bool, memoryview, None]:
    """Write the blocks that are sent to this generator, and yield whether they are complete."""
    with cache_file(tensor.path) as file:
        while file.tell() < tensor.info.num_bytes:
            file.write((yield False))
    yield True


async def provide_weights(
    agent: RemoteAgent, source: ModelSource, stored_names: Iterable[str]
) -> int:
    """Make `open_weights(source)` work on an agent for some tensors.

    The coordinator sends those that it has, and those that the agent cannot download. Calls for
    the same agent and model must not overlap.

    Returns:
        The number of bytes that the agent did not have yet.
    """
    weights = await asyncio.to_thread(open_weights, source)
    listing = await asyncio.to_thread(tensor_listing, source)
    wanted = {"source": source.to_json(), "listing": listing, "names": list(stored_names)}
    missing = (await agent.call("weights.missing", Message(wanted))).values
    reaches_hub = True
    for name in missing["names"]:
        key, place = {"model": missing["model"], "name": name}, weights.places[name]
        if reaches_hub and isinstance(place.file, CachedTensor) and not place.file.is_present:
            response = await agent.call("weights.download", Message(key))
            if reaches_hub := response.values["is_done"]:
                continue
        await _send(agent, key, place)
    return sum(weights.index[name].num_bytes for name in missing["names"])


async def _send(agent: RemoteAgent, key: dict[str, str], place: TensorPlace) -> None:
    blocks, is_first = place.blocks(), True
    while (block := await asyncio.to_thread(lambda: next(blocks, None))) is not None:
        tensors = {"block": torch.frombuffer(block, dtype=torch.uint8)}
        values = {**key, "is_first": is_first, "sha256": await asyncio.to_thread(block_hash, block)}
        await agent.call("weights.receive", Message(values, tensors))
        is_first = False
