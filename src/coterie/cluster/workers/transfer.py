"""Sends files to a stage or a replica over the fetch channel, without importing torch.

The coordinator lists the files in a command, and offers their blocks until that command returns.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.cluster.transport.fetch.download import Download
from coterie.cluster.transport.fetch.files import block_hash
from coterie.cluster.transport.fetch.messages import WEIGHT_BLOCKS, WeightsListing
from coterie.cluster.workers.wire import Message
from coterie.data.pretrained import model_cache
from coterie.data.pretrained.download_lock import download_lock
from coterie.machine.files.atomic_file import replace_file
from coterie.machine.files.byte_ranges import ByteRange
from coterie.machine.host.keep_awake import keep_awake

if TYPE_CHECKING:
    from coterie.cluster.workers.connected import RemoteAgent
    from coterie.cluster.workers.worker import StageContext

Files = Mapping[str, Sequence[ByteRange]]


async def send_files(
    agent: RemoteAgent, command: str, model: str, files: Files, **values: Any
) -> Message:
    """Run a command that receives files of a model, and return its response."""
    with keep_awake(), agent.offers.open() as blocks:
        described = await in_background(lambda: {n: blocks.add_ranges(files[n]) for n in files})
        listing = WeightsListing(model=model, files=described, shows_progress=not agent.is_local)
        return await agent.call(command, Message({**values, "files": listing.model_dump_json()}))


async def receive_into(context: StageContext, request: Message, folder: Path) -> None:
    """Add the files of `send_files` to a folder of the cache."""
    listing = WeightsListing.decode(request.values["files"])

    def receive() -> None:
        with download_lock(folder):
            _download(context, listing, folder)

    await in_background(receive)


async def receive_temporarily(
    context: StageContext, request: Message
) -> tempfile.TemporaryDirectory[str]:
    """Return a private folder with the files of `send_files`, for weights that soon change.

    An interrupted transfer stays in the cache, until the model's next one reuses or removes it.
    """
    listing = WeightsListing.decode(request.values["files"])

    def receive() -> tempfile.TemporaryDirectory[str]:
        models = model_cache.writable_models_folder()
        folder = models / block_hash(listing.model.encode())[:32]
        with download_lock(folder):
            _download(context, listing, folder)
            # Windows cannot delete weights that a model has mapped into memory.
            private = tempfile.TemporaryDirectory(dir=models, ignore_cleanup_errors=True)
            for path in list(folder.iterdir()):
                if path.name in listing.files or path.name == model_cache.NAME_FILE:
                    replace_file(path, Path(private.name, path.name))
            shutil.rmtree(folder)
        return private

    return await in_background(receive)


def _download(context: StageContext, listing: WeightsListing, folder: Path) -> None:
    assert context.fetch is not None
    with suppress(OSError):  # The download explains what is wrong with the disk.
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # It may be private.
        model_cache.mark_used(folder, listing.model)
    Download(
        partial(context.fetch, WEIGHT_BLOCKS),
        folder,
        f"the weights of {listing.model}",
        model_cache.DISK_REMEDY,
        shows_progress=listing.shows_progress,
    ).run(listing.files)


async def in_background[Result](function: Callable[[], Result]) -> Result:
    """Run a function in a thread. Unlike with `asyncio.to_thread`, Ctrl-C does not wait for it."""
    result = Future[Result]()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            with keep_awake():
                result.set_result(function())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="transfer", daemon=True).start()
    return await asyncio.wrap_future(result)
