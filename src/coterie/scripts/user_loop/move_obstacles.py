"""Finds what a script would lose if its main process moved to another machine.

An obstacle is a clause that completes "because", or "" if there is none.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from coterie.cluster.transport.control.messages import MovePrepared, PrepareMove
from coterie.cluster.transport.fetch.files import block_hash, describe
from coterie.cluster.transport.fetch.shared_folder import is_hidden, name_files
from coterie.machine.files.records import records_folder
from coterie.runs.folder.written_files import UNWATCHED, WrittenFiles
from coterie.scripts.files.write_watcher import WriteWatcher
from coterie.training.serialization import pack_state

NOT_SENT = "the script writes to {}, from where no files are sent"
TEMPORARY = re.compile(r"tmp|torch|pymp-|coterie|\.$")  # how libraries begin their names there


class LoopStatus(NamedTuple):
    """What a training loop knows about a move."""

    num_steps_left: int  # 0 if that is unknown
    obstacle: str
    state: Mapping[str, object]  # by name; the script may have updated it in the main process only
    output_folder: str | os.PathLike[str] | None = None  # in which its framework saves checkpoints


def hand_over(watcher: WriteWatcher, order: PrepareMove, status: LoopStatus) -> MovePrepared:
    """Send or receive the main process's files while the script waits, and compare its state."""
    files = watcher.files
    if obstacle := next(_file_obstacles(watcher, order.goes_home, status), ""):
        return MovePrepared(obstacle=obstacle)
    watcher.exchange(order.task == "receive")
    if order.task == "check":
        return MovePrepared()
    own = {f"`{name}`": block_hash(pack_state(value)) for name, value in status.state.items()}
    if (sent := order.sent) is None:
        records = (each for each in files.records.all().values() if each.state == "finished")
        names = (each.name for each in records if each.written_ns and files.own(each.name))
        digests = {name: _digest(files.project / name) for name in names}
        return MovePrepared(digests=digests, state_digests=own)
    if stale := name_files(name for name, _ in sent.state_digests.items() - own.items()):
        return MovePrepared(obstacle=f"the other agent has another value of {stale}")
    lacking = name_files(
        name for name, digest in sent.digests.items() if not _can_read(files, name, digest)
    )
    return MovePrepared(obstacle=lacking and f"the other machine has not stored {lacking}")


def _can_read(files: WrittenFiles, name: str, digest: str) -> bool:
    if offer := files.due_offer(name):
        return not offer.problem
    return files.own(name) is not None and _digest(files.project / name) == digest


def _file_obstacles(watcher: WriteWatcher, goes_home: bool, status: LoopStatus) -> Iterator[str]:
    files = watcher.files
    if status.output_folder and not goes_home:  # It may look like a cache, or not exist yet.
        folder = os.path.realpath(status.output_folder)
        if not watcher.name_of(os.path.join(folder, "checkpoint")):
            yield NOT_SENT.format(folder)
    watcher.end_closed(float("inf"))  # A copy from another disk has just set its file's time.
    logs = watcher.flush_logs()
    for name, record in files.records.all().items():
        if record.state == "open":
            yield f"the script keeps {name} open"
        elif name in logs and not record.written_ns:
            yield f"every agent appends to {name}"
        elif record.state == "withheld" and not goes_home:
            yield f"other machines do not get {name}"
    for text, is_replaced in () if goes_home else [*watcher.touched.items()]:
        if not (path := Path(text)).exists() or path == files.project or _is_scratch(path, files):
            continue
        if not (name := watcher.name_of(text)) or is_hidden(name + "/" * path.is_dir()):
            yield NOT_SENT.format(path)
            continue
        inside = (watcher.name_of(str(each)) for each in path.rglob("*") if each.is_file())
        if is_replaced or any(each and not files.records.get(each) for each in inside):
            yield f"{name} existed before this run, and other machines replace no such files"


def _is_scratch(path: Path, files: WrittenFiles) -> bool:
    """Return whether a path belongs to the run folder, a cache or a library's temporary files."""
    records = (folder := records_folder()) and folder.resolve()
    if records and (path.is_relative_to(records) or path == records.parent):
        return True
    if path.is_relative_to(files.project):
        return not files.is_watched(f"{path.relative_to(files.project).as_posix()}/")
    temporary = Path(tempfile.gettempdir()).resolve()
    if path.is_relative_to(temporary) and TEMPORARY.match(os.path.relpath(path, temporary)):
        return True
    is_cache = any(part.startswith(".") or UNWATCHED.fullmatch(part) for part in path.parts)
    return is_cache or path.is_relative_to(files.folder.parent)


def _digest(path: Path) -> str:
    return block_hash(describe(path).model_dump_json().encode())
