"""A job's workspace on another machine, which is filled from a cache and sends its changes home."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path

from filelock import FileLock

from coterie.cluster.transport.fetch.download import Block, Download, list_blocks
from coterie.cluster.transport.fetch.files import link_or_copy
from coterie.cluster.transport.fetch.shared_folder import is_code, is_hidden, name_files
from coterie.cluster.transport.fetch.upload import Upload
from coterie.cluster.workspaces import messages, roles, special_files, tree
from coterie.cluster.workspaces.messages import (
    OUTSIDE_FOLDER,
    Admission,
    Entry,
    Terms,
    WorkspaceChanges,
    entry_of,
)
from coterie.cluster.workspaces.stored_paths import Relocation, path_in
from coterie.cluster.workspaces.stored_records import StoredRecords
from coterie.config.project_files import is_in_project
from coterie.errors import JobError
from coterie.machine.files.eviction import evict_oldest
from coterie.runs.folder.liveness import file_age_s
from coterie.runs.folder.written_files import JOINED_FOLDER, WrittenFiles, key_of

MAX_CACHE_BYTES = 20 * 10**9
MAX_COPIED_BYTES = 8 * 10**9  # of one of the machine's own files
KEPT_S = 7 * 86_400  # for a workspace whose files could not be sent
NO_SPACE = "Free some space, or set COTERIE_WORKSPACES to a folder on another disk."
Request = Callable[[str, bytes], Future[bytes]]


def own_copies(folder: Path, name: str, terms: Terms, keys: set[str]) -> Iterator[tuple[str, Path]]:
    """Yield the files below one of this machine's folders whose names have these keys."""
    for path in folder.glob("*"):
        key = key_of(inner := f"{name}/{path.name}")
        if (key in keys or key in terms.folders) and is_in_project(folder, path.name):
            if key not in keys:
                yield from own_copies(path, inner, terms, keys)
            elif os.access(path, os.R_OK):
                yield inner, path


class RemoteWorkspace:
    """A job's folder on another machine. It holds copies, so the job cannot alter the cache."""

    def __init__(self, path: Path, folder: str, request: Request) -> None:
        self.path = path
        self._folder = folder
        self._request = request
        self._sent: tree.Tree = {}
        self._entries: tree.Tree = {}  # at the last scan
        self._earlier: Mapping[str, tree.Item | None] = {}
        self.unsent: list[str] = []
        self._sent_outside: dict[str, str] = {}
        self._own_paths: list[Path] = []  # of the machine's copies of the project's files
        self._initial: tree.Tree = {}
        self._relocated: list[Path] = []

    def fill(self, admission: Admission, own: Mapping[str, Path], accepts_code: bool) -> None:
        """Create the workspace, downloading only the files that this machine does not have."""
        (self.path / self._folder).mkdir(parents=True)
        cache = self.path.with_name("cache")
        cache.mkdir(exist_ok=True)
        files = {each.digest: each.info for each in admission.entries.values()}
        with FileLock(cache.with_suffix(".lock")):
            request = partial(self._request, messages.BLOCKS)
            Download(request, cache, "the job's files", NO_SPACE).run(files)
            for name, entry in admission.entries.items():
                path, content = self.path / name, cache / entry.digest
                if entry.kind != "folder" and os.path.lexists(path):
                    raise JobError(f"This machine cannot tell {name} from a similar name.")
                if accepts_code or not (entry.target or is_code(name, content)):
                    entry.create(name, path, content, shutil.copyfile)
                    os.utime(content)
            _trim(cache)
        for name, source in own.items():
            if key_of(name) in admission.same and not os.path.lexists(self.path / name):
                is_small = source.is_file() and source.stat().st_size <= MAX_COPIED_BYTES
                (tree.copy if is_small else tree.link)(source, self.path / name)
                self._own_paths.append(source.resolve())
        if accepts_code and admission.places:
            self._relocate(admission)
        self._initial = tree.scan(self.path)
        self._sent = dict(self._initial)

    def _relocate(self, admission: Admission) -> None:
        """Make the absolute paths in its files lead into this workspace, as arguments do."""
        paths = {}
        for path, root in admission.roots.items():
            for old in (path, *(path_in(place, root) for place in admission.places)):
                paths[old] = str(self.path / root)
        relocation = Relocation(paths)
        names = {
            self.path / name: name
            for name, item in tree.scan(self.path).items()
            if item.kind == "file" and "/.git/" not in name and not roles.CODE.search(name)
        }
        records = StoredRecords(names)
        if outdated := relocation.apply(names, records):
            shown = name_files(names[file].removeprefix(f"{self._folder}/") for file in outdated)
            raise JobError(
                f"The checksums or byte offsets in {shown} would not fit the absolute paths on "
                "this machine. Store relative paths."
            )
        self._relocated = records.checked

    def _find_new_records(self) -> list[str]:
        """Find the checksums and offsets that the job has computed from its relocated inputs."""
        changes = tree.changes(self._initial, self._entries)
        names = {self.path / n: n for n, i in changes.items() if i and messages.is_valid_name(n)}
        records = StoredRecords(names)
        found = []
        for file in self._relocated:
            with suppress(OSError):  # The job has deleted it.
                if file not in names:  # Otherwise, it is checked when it is delivered.
                    found += records.of(file)
        return [names[file] for file in (*found, *records.unchecked())]

    def send(self, visit: str, is_last: bool, has_succeeded: bool = False) -> None:
        """Send the changes. While the job runs, a file waits until it has stopped changing."""
        self._entries = tree.scan(self.path)
        changes = tree.changes(self._sent, self._entries)
        if self._folder in changes:
            raise JobError("Its workspace was deleted while it ran. Submit it again.")
        for folder in (self.path / self._folder / JOINED_FOLDER).glob("*"):
            for name in self._sent_by_agent(folder, has_succeeded):
                changes.pop(name, None)
        self.unsent = [n for n, item in changes.items() if item and messages.is_valid_name(n)]
        due = dict(changes)
        if not is_last and changes != self._earlier:  # Deletions wait for the newer files.
            due = {n: item for n, item in changes.items() if item and self._earlier.get(n) == item}
        self._earlier = changes
        self._transfer(visit, due)
        self._sent = {name: item for name, item in {**self._sent, **due}.items() if item}
        self.unsent = [name for name in self.unsent if name not in due]

    def send_outside(self, visit: str, files: Mapping[str, str]) -> None:
        """Send those of `Observer.whole_files_outside` that are in the home or temporary folder."""
        tops = sorted(_top_folders().items(), key=lambda each: -len(each[1]))
        sent = {}
        names = set()
        own = {*self._own_paths}
        for path, shown in files.items():
            if own.intersection([Path(path), *Path(path).parents]):  # It belongs in the project.
                continue
            inside = [(t, f) for t, f in tops if Path(path).is_relative_to(os.path.realpath(f))]
            for top, folder in inside[:1]:
                relative = Path(path).relative_to(os.path.realpath(folder))
                name = f"{OUTSIDE_FOLDER}/{top}/{relative.as_posix()}"
                if messages.is_valid_name(name):
                    link_or_copy(Path(path), self.path / name)
                    shutil.copystat(path, self.path / name)
                    parents = zip(relative.parents[:-1], tree.parents_of(name), strict=False)
                    for original, parent in parents:
                        mode = os.stat(folder / original).st_mode & 0o777
                        tree.set_mode(self.path / parent, mode | 0o700)
                        names.add(parent)
                    sent[name] = shown
        self._transfer(visit, sorted({*names, *sent}))
        self._sent_outside = sent

    def _transfer(self, visit: str, names: Collection[str]) -> None:
        if not names:
            return
        entries = {name: entry_of(self.path, name) for name in names}
        offer = WorkspaceChanges(visit=visit, entries=entries).encode()
        if blocks := self._offer(offer, entries):
            self._upload(blocks)
            if blocks := self._offer(offer, entries):
                shown = name_files(block.name.removeprefix(f"{self._folder}/") for block in blocks)
                raise JobError(f"{shown} changed or became unreadable during the transfer.")

    def last_findings(self) -> dict[str, object]:
        """Return the fields of `Findings` for what the sent files do not show."""
        entries = {n: item for n, item in self._entries.items() if messages.is_valid_name(n)}
        return {
            "outdated": self._find_new_records() if self._relocated else [],
            "hard_links": special_files.hard_links(entries),
            "sent_outside": self._sent_outside,
            "top_folders": _top_folders() if self._sent_outside else {},
        }

    def _sent_by_agent(self, folder: Path, has_succeeded: bool) -> Iterator[str]:
        """Yield the files that a script's agent exchanges itself, as it knows which are whole."""
        files = WrittenFiles(self.path / self._folder, folder)
        exchanged = files.exchanged.all()
        for name, record in files.records.all().items():
            is_sent = name in exchanged and exchanged[name].version == record.version
            is_pending = record.state == "open" or (record.written_ns and not is_sent)
            content = files.project / name if record.state == "finished" else None
            is_known = record.written_ns or name in exchanged
            is_handled = is_known and files.own(name) and not (has_succeeded and is_pending)
            if is_handled and not (is_hidden(name) or is_code(name, content)):
                yield f"{self._folder}/{name}"

    def _offer(self, offer: bytes, entries: Mapping[str, Entry]) -> list[Block]:
        """Return the blocks that are missing at home. If none is, the changes have been applied."""
        missing = {*self._request(messages.OFFERS, offer).result().decode().split()}
        blocks = []
        for name, entry in entries.items():
            for block in list_blocks(name, entry.info):
                if block.sha256 in missing:
                    missing.remove(block.sha256)  # Equal blocks are sent once.
                    blocks.append(block)
        return blocks

    def _upload(self, blocks: list[Block]) -> None:
        upload = Upload(lambda block, data: self._request(messages.UPLOADS, data), self.path)
        for response in upload.responses(blocks):
            response.result()


def _top_folders() -> dict[str, str]:
    return {"home": os.path.expanduser("~"), "tmp": tempfile.gettempdir()}


def _trim(cache: Path) -> None:
    """Delete the least recently used content beyond the limit, and abandoned workspaces."""
    files = tree.scan(cache)
    used_bytes = sum(item.num_bytes for item in files.values())
    room_bytes = min(MAX_CACHE_BYTES, (shutil.disk_usage(cache).free + used_bytes) // 4)
    entries = [(item.mtime_ns, item.num_bytes, cache / name) for name, item in files.items()]
    evict_oldest(entries, tree.remove, used_bytes - room_bytes)
    for path in cache.parent.glob("job-*"):
        with suppress(OSError):
            if file_age_s(path) > KEPT_S:
                tree.remove_workspace(path)
