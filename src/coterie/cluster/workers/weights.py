"""Gives an agent the pretrained weights of its shard, from the Hub or from the coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from coterie.cluster.transport.fetch.progress import TransferProgress, check_free_space
from coterie.cluster.workers.transfer import in_background, receive_into, send_files
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.data.pretrained.model_cache import DISK_REMEDY
from coterie.data.pretrained.weights import (
    ModelSource,
    cached_tensors,
    fetch_weights,
    local_weights,
    open_weights,
    tensor_listing,
)
from coterie.data.pretrained.weights_cache import CachedTensor, fetch_tensors
from coterie.data.pretrained.weights_files import TensorPlace
from coterie.errors import JobError
from coterie.machine.files.byte_ranges import ByteRange

if TYPE_CHECKING:
    from coterie.cluster.workers.connected import RemoteAgent


class WeightsService:
    """Fills an agent's cache of weights."""

    def __init__(self, context: StageContext) -> None:
        self._context = context

    @command
    def missing(self, request: Message) -> Message:
        """Return those of the named tensors that this machine does not have."""
        source = ModelSource.from_json(request.values["source"])
        if local_weights(source) is not None:
            return Message({"names": []})
        source.cache.write_listing(request.values["listing"])
        tensors = cached_tensors(source)
        return Message({"names": [n for n in request.values["names"] if not tensors[n].is_present]})

    @command
    async def download(self, request: Message) -> Message:
        """Try to download tensors from the Hub, and return the names of those that have arrived."""
        source = ModelSource.from_json(request.values["source"])
        names = request.values["names"]
        return Message({"names": await in_background(lambda: _download(source, names))})

    @command
    async def fetch(self, request: Message) -> None:
        """Fetch tensors from the coordinator."""
        source = ModelSource.from_json(request.values["source"])
        await receive_into(self._context, request, source.cache.folder)


def _download(source: ModelSource, names: list[str]) -> list[str]:
    tensors = cached_tensors(source)
    what = f"the weights of {source.name} from the Hub"
    num_bytes = sum(tensors[name].info.num_bytes for name in names)
    if (origin := tensors[names[0]].origin) is not None and origin.is_reachable():
        check_free_space(source.cache.folder, num_bytes, what, DISK_REMEDY)
        progress = TransferProgress(what, num_bytes)
        with suppress(JobError):
            fetch_tensors((tensors[name] for name in names), progress.add)
    return [name for name in names if tensors[name].is_present]


async def provide_weights(
    agent: RemoteAgent, source: ModelSource, stored_names: Iterable[str]
) -> int:
    """Make `open_weights(source)` work on an agent for some tensors.

    The coordinator sends those that it has, and those that the agent cannot download.

    Returns:
        The number of bytes that the agent did not have yet.
    """
    weights = await asyncio.to_thread(open_weights, source)
    listing = await asyncio.to_thread(tensor_listing, source)
    wanted = {"source": source.to_json(), "listing": listing, "names": list(stored_names)}
    missing = (await agent.call("weights.missing", Message(wanted))).values["names"]
    places = {name: weights.places[name] for name in missing}
    if on_hub := [name for name, place in places.items() if _is_only_on_hub(place)]:
        request = Message({"source": source.to_json(), "names": on_hub})
        for name in (await agent.call("weights.download", request)).values["names"]:
            del places[name]
    await in_background(lambda: fetch_weights(weights, places))
    files = {
        source.cache.path(name).name: [ByteRange(file, start, info.num_bytes)]
        for name, (info, file, start) in places.items()
    }
    if files:
        await send_files(agent, "weights.fetch", source.name, files, source=source.to_json())
    return sum(weights.index[name].num_bytes for name in missing)


def _is_only_on_hub(place: TensorPlace) -> bool:
    return isinstance(place.file, CachedTensor) and not place.file.is_present
