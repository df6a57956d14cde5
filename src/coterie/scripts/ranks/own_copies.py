"""Keeps a rank on a joined machine from training on a file whose content differs from the owner's.

Ranks may hold different samples on purpose, so their datasets are not compared. All files that have
the same path on both machines are. One that differs does no harm until something reads it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, NoReturn

import torch
from filelock import FileLock
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coterie.cluster.transport.fetch.own_copies import ComparedPaths, DifferingCopies, OwnCopies
from coterie.config.project_files import ENVIRONMENT_MARKS, PACKAGE_FOLDERS
from coterie.machine.dependencies.native_packages import (
    has_unseen_readers,
    may_library_read_unseen,
    may_read_unseen,
)
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import never_compiled
from coterie.machine.files.content_digests import content_digests, was_changed_since
from coterie.machine.files.read_watch import ReadWatch
from coterie.machine.files.records import records_folder
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.folder.written_files import WrittenFiles, is_within, timestamp_ns
from coterie.runs.log.event_text import join_some
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import is_unwatched, unwatched
from coterie.tasks.datasets.contents.files import CODE_SUFFIXES
from coterie.tasks.sharing.loading import TRIAL_EVENT

MAX_REQUEST_FILES = 20_000
DIFFERS = (
    "Its copy of {names} differs from the first machine's. Copy that version there, or send it "
    "with --input. Keep files that differ on purpose outside the project."
)


class OwnCopyGuard:
    """Compares the files before the script starts, and refuses the machine if it reads one.

    Python announces its reads. Linux shows those of native code and other programs, which are
    checked before each backward pass. Elsewhere, such a reader counts as reading every file.

    Args:
        paths: The files that the run compares.
        send: Sends a request to the run, and returns its response.
        refuse: Ends the rank with a reason. A script could catch an exception and train on.
        files: The records of what the script has written on this machine.
    """

    def __init__(
        self,
        paths: ComparedPaths,
        send: Callable[[bytes], bytes],
        refuse: Callable[[str], NoReturn],
        files: WrittenFiles,
    ) -> None:
        self._paths = paths
        self._send = send
        self._refuse = refuse
        self._files = files
        self._pid = os.getpid()
        self._start_s = timestamp_ns() / 1e9
        self._differing: dict[str, str] = {}  # the digests by path
        self._watch = ReadWatch()
        self._copied: set[str] = set()  # by Coterie, before a restarted script changes them
        self._unwatchable: list[str] = []
        self._has_unseen_reader = has_unseen_readers()
        self._is_trial = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Guard the script that runs within the block, and all processes that it starts."""
        with unwatched(), _turn():
            self._find_differing()
        with ExitStack() as stack:
            if self._differing:
                self._install(stack)
            yield

    # -- comparing --------------------------------------------------------------------------------

    def _find_differing(self) -> None:
        outputs = {*self._files.paths()}
        digests = content_digests(path for path in self._common_files() if path not in outputs)
        self._differing = {path: digests[path] for path in self._compare(digests)}

    def _common_files(self) -> Iterator[str]:
        """Yield the files that both machines have. The other folders are not entered."""
        folders = [each for each in self._paths.tops if os.path.isdir(each)]
        yield from filter(os.path.isfile, self._paths.tops)
        entered = {os.path.realpath(each) for each in folders}
        while folders:
            entries = {entry.path: entry for folder in folders for entry in _entries(folder)}
            folders = []
            for path in self._compare(dict.fromkeys(entries, "")):
                if not entries[path].is_dir():
                    yield path
                elif not (entries[path].is_symlink() and os.path.realpath(path) in entered):
                    entered.add(os.path.realpath(path))  # Links may form a cycle.
                    folders.append(path)

    def _compare(self, digests: dict[str, str]) -> Iterator[str]:
        paths = {name: path for path in digests if (name := self._paths.name_of(path))}
        names = [*paths]
        for start in range(0, len(names), MAX_REQUEST_FILES):
            own = {name: digests[paths[name]] for name in names[start : start + MAX_REQUEST_FILES]}
            response = self._send(OwnCopies(digests=own).model_dump_json().encode())
            yield from (paths[n] for n in DifferingCopies.model_validate_json(response).paths)

    # -- reading ----------------------------------------------------------------------------------

    def _install(self, stack: ExitStack) -> None:
        stack.enter_context(closing(self._watch))
        unwatchable = [path for path in self._differing if not self._watch.add(path)]
        self._unwatchable = [path for path in unwatchable if not self._is_of_run(path)]
        handlers: dict[Calls | str, Handler] = {
            "open": self._on_open,
            "sqlite3.connect": self._on_open,
            Calls.NATIVE_READ: self._read_natively,
            TRIAL_EVENT: self._on_trial,
        }
        if self._unwatchable:
            handlers["import"] = self._on_import
            handlers["ctypes.dlopen"] = self._on_library
            handlers[Calls.START_PROCESS] = self._start_process
            handlers |= dict.fromkeys(("subprocess.Popen", "os.system"), self._on_program)
        stack.enter_context(intercept(Policy.RECORD, handlers))
        check = never_compiled(lambda *_: self._check_unseen())

        def backward(original: Callable[..., None], /, *args: Any, **options: Any) -> None:
            check()
            original(*args, **options)

        # DDP passes a gradient on during the backward pass.
        stack.enter_context(patched(torch.autograd, "backward", backward))
        stack.enter_context(register_optimizer_step_pre_hook(check))
        stack.callback(self._check_unseen)

    def _is_of_run(self, path: str) -> bool:
        name = self._paths.name_of(path)
        return is_within(name, str(DEFAULT_RUNS_FOLDER)) or self._files.is_from_earlier_run(name)

    def _on_import(self, module: str, file: str | None, *_: object) -> None:
        self._has_unseen_reader |= bool(file) and may_read_unseen(module)

    def _on_library(self, path: object) -> None:
        self._has_unseen_reader |= may_library_read_unseen(path)

    def _on_program(self, *_: object) -> None:
        self._has_unseen_reader |= not is_unwatched()

    def _start_process(self, start: Callable[[object], None], process: object) -> None:
        self._on_program()
        start(process)

    def _read_natively(self, read: Callable[[object], Any], file: object) -> Any:
        self._on_open(file)
        return read(file)

    def _on_trial(self, is_trial: bool) -> None:
        """Let `shared_dataset` read any copy, because it receives the samples if that differs."""
        if is_trial:
            self._check_unseen()
        else:
            self._watch.take_reads()
        self._is_trial = is_trial

    def _on_open(self, file: object, mode: object = None, flags: int = 0) -> None:
        if self._is_trial or (path := absolute_path(file)) not in self._differing:
            return
        if is_unwatched():
            self._check_unseen()
            self._copied.add(path)
        elif flags & os.O_TRUNC:
            self._check_unseen()
            self._differing.pop(path, None)
        elif not (flags & os.O_WRONLY or was_changed_since(path, self._start_s)):
            self._check([path])

    def _check_unseen(self) -> None:
        if os.getpid() != self._pid or self._is_trial:  # A fork would take the rank's events.
            return
        read = self._watch.take_reads()
        opened = self._watch.open_paths()
        # Another rank of this machine may have opened a log.
        read.update(p for p in opened if not self._files.records.get(self._paths.name_of(p)))
        if self._has_unseen_reader:
            read.update(self._unwatchable)
        self._check(read - self._copied)

    def _check(self, paths: Iterable[str]) -> None:
        """Refuse this machine if one of these files still differs from the first machine's copy."""
        suspects = {path: digest for path in paths if (digest := self._differing.get(path))}
        with unwatched():
            outdated = sorted(map(self._paths.name_of, self._compare(suspects)))
        if outdated:
            self._refuse(DIFFERS.format(names=join_some(outdated, ", ")))
        for path in suspects:
            self._differing.pop(path, None)


@contextmanager
def _turn() -> Iterator[None]:
    """Let a machine's ranks hash files in turn, since hashing would look like a script's read."""
    with ExitStack() as stack:
        if folder := records_folder():
            with suppress(OSError):
                stack.enter_context(FileLock(folder / "own-copies.lock"))
        yield


def _entries(folder: str) -> list[os.DirEntry[str]]:
    """List a folder without source files and packages. A virtual environment counts as empty."""
    with suppress(OSError), os.scandir(folder) as listing:
        entries = {each.name: each for each in listing if not each.name.endswith(CODE_SUFFIXES)}
        if entries.keys().isdisjoint(ENVIRONMENT_MARKS):
            return [each for name, each in entries.items() if name not in PACKAGE_FOLDERS]
    return []
