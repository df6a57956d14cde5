"""Keeps a rank on a joined machine from reading a file whose content differs from the owner's.

Ranks may hold different samples on purpose, so their datasets are not compared. A file that has
the same path on both machines is.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn
from weakref import WeakSet

from torch.utils.data import DataLoader

from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import never_compiled
from coterie.machine.files.content_digests import THREAD_NAME, content_digests, was_changed_since
from coterie.runs.folder.written_files import timestamp_ns
from coterie.runs.log.event_text import join_some
from coterie.scripts.file_layer import Calls, Policy, intercept
from coterie.scripts.write_watcher import is_unwatched, unwatched
from coterie.tasks.datasets.contents.files import named_files, opened_path
from coterie.transport.fetch.own_copies import ComparedPaths, DifferingCopies, OwnCopies

MAX_SINGLE_FILES = 16  # of one kind in a folder, after which all of them are compared at once
MAX_REQUEST_FILES = 20_000
DIFFERS = (
    "Its copy of {names} differs from the first machine's. Copy that version there, or send it "
    "with --input. Keep files that differ on purpose outside the project."
)


class OwnCopyGuard:
    """Compares each file before Python opens it, and the files that a loader's dataset names.

    Args:
        paths: The files that the run compares.
        send: Sends a request to the run, and returns its response.
        refuse: Ends the rank with a reason. A script could catch an exception and train on.
        outputs: The files that the script has written in earlier attempts.
    """

    def __init__(
        self,
        paths: ComparedPaths,
        send: Callable[[bytes], bytes],
        refuse: Callable[[str], NoReturn],
        outputs: Collection[str] = (),
    ) -> None:
        self._send = send
        self._refuse = refuse
        self._name = paths.name_of
        self._start_s = timestamp_ns() / 1e9
        self._compared = {os.path.abspath(path) for path in outputs}
        self._differing: set[str] = set()
        self._num_opened = Counter[tuple[str, str]]()  # by folder and suffix
        self._loaders = WeakSet[DataLoader[Any]]()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Guard the script that runs within the block, and the workers that it forks."""
        handlers: dict[Calls | str, Callable[..., Any]] = {
            "open": self._on_open,
            "sqlite3.connect": self._on_open,
            Calls.NATIVE_READ: self._read_natively,
        }
        iterate = never_compiled(self._iterate)
        with intercept(Policy.RECORD, handlers), patched(DataLoader, "__iter__", iterate):
            yield

    def _read_natively(self, read: Callable[[object], Any], file: object) -> Any:
        self._on_open(file)
        return read(file)

    def _iterate(self, iterate: Callable[[DataLoader[Any]], Any], loader: DataLoader[Any]) -> Any:
        if loader not in self._loaders:  # Native readers and spawned workers are not observed.
            self._loaders.add(loader)
            paths = [*filter(self._name, map(os.path.abspath, named_files(loader.dataset)))]
            self._check(paths, paths)
        return iterate(loader)

    def _on_open(self, *args: Any) -> None:
        is_digesting = threading.current_thread().name.startswith(THREAD_NAME)
        if is_digesting or is_unwatched():
            return
        if not ((path := opened_path(*args)) and self._name(path)):
            return
        if path in self._compared:
            self._check([path], [])
        elif os.path.isfile(path) and not was_changed_since(path, self._start_s):
            self._check([path], self._with_neighbours(path))

    def _with_neighbours(self, path: str) -> list[str]:
        folder, suffix = kind = os.path.dirname(path), os.path.splitext(path)[1]
        self._num_opened[kind] += 1
        if self._num_opened[kind] != MAX_SINGLE_FILES:
            return [path]
        names = next(os.walk(folder), ("", [], []))[2]
        return [path, *(os.path.join(folder, name) for name in names if name.endswith(suffix))]

    def _check(self, needed: Collection[str], candidates: list[str]) -> None:
        self._compare_all([path for path in candidates if path not in self._compared])
        # Looking at a file fetches the version that another machine's rank has written since.
        suspects = sorted(self._differing.intersection(needed))
        suspects = [path for path in suspects if not was_changed_since(path, self._start_s)]
        self._differing.difference_update(suspects)
        self._compare_all(suspects)
        if outdated := [self._name(path) for path in suspects if path in self._differing]:
            self._refuse(DIFFERS.format(names=join_some(outdated, ", ")))

    def _compare_all(self, paths: list[str]) -> None:
        for start in range(0, len(paths), MAX_REQUEST_FILES):
            with unwatched():
                self._compare(paths[start : start + MAX_REQUEST_FILES])

    def _compare(self, paths: list[str]) -> None:
        by_name = {self._name(path): path for path in paths}
        digests = content_digests(paths)
        own = {name: digests[path] for name, path in by_name.items() if name and path in digests}
        response = self._send(OwnCopies(digests=own).model_dump_json().encode())
        self._differing.update(
            by_name[n] for n in DifferingCopies.model_validate_json(response).paths
        )
        self._compared.update(paths)
