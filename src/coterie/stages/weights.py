"""Gives an agent the pretrained weights of its shard, from the Hub or from the coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable
from typing import TYPE_CHECKING

import torch

from coterie.errors import JobError
from coterie.shards.weights import (
    ModelSource,
    cached_tensors,
    local_weights,
    open_weights,
    tensor_listing,
)
from coterie.shards.weights_cache import CachedTensor, cache_file
from coterie.shards.weights_files import TensorPlace, bytes_of
from coterie.stages.wire import Message
from coterie.stages.worker import StageContext, command

if TYPE_CHECKING:
    from coterie.stages.pool import RemoteAgent


class WeightsService:
    """Fills an agent's cache of weights."""

    def __init__(self, context: StageContext) -> None:
        self._tensors: dict[tuple[str, str], CachedTensor] = {}  # by model and name
        self._transfers: dict[tuple[str, str], Generator[bool, memoryview, None]] = {}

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
        return Message({"names": names, "model": model})

    @command
    def download(self, request: Message) -> Message:
        """Try to download a tensor from the Hub, which this machine may be unable to reach."""
        try:
            self._tensors[request.values["model"], request.values["name"]].fetch()
        except JobError:
            return Message({"is_done": False})
        return Message({"is_done": True})

    @command
    def receive(self, request: Message) -> None:
        """Store the next block of a tensor. A first block discards an unfinished transfer."""
        key = request.values["model"], request.values["name"]
        if request.values["is_first"]:
            self._transfers[key] = _receive(self._tensors[key])
            next(self._transfers[key])
        if self._transfers[key].send(bytes_of(request.tensors["block"])):
            del self._transfers[key]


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
        await agent.call("weights.receive", Message({**key, "is_first": is_first}, tensors))
        is_first = False
