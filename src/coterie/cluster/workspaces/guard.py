"""Stops an agent on another machine if the user's code accesses a file that was not sent."""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN, Location
from coterie.cluster.workspaces.startup.sitecustomize import UNWATCHED_EVENT
from coterie.cluster.workspaces.tree import parents_of
from coterie.runs.folder.written_files import key_of, stamp_of
from coterie.tasks.sharing.loading import TRIAL_EVENT, is_remote_agent

_is_own_call = ContextVar("is_own_call", default=False)
_trial = threading.Event()  # is set while the run would send the samples of a missing file


def guard_missing_files(location: Location) -> None:
    """End this process if its code looks for a missing file, so that the job runs at home."""
    if not location.missing:
        return

    def watch(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def call(*args: Any, **options: Any) -> Any:
            _check(location, args[0] if args else options.get("path", "."), original.__name__)
            return original(*args, **options)

        for known in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
            if original in known:
                known.add(call)
        return call

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event == UNWATCHED_EVENT:
            _is_own_call.set(args[0])
        elif event == TRIAL_EVENT and args[0]:
            _trial.set()
        elif event == TRIAL_EVENT:
            _trial.clear()
        elif event == "os.scandir":
            _check(location, args[0] or ".", event)
        elif event == "_winapi.CopyFile2" or (event == "open" and not args[2] & os.O_TRUNC):
            _check(location, args[0], event)

    os.stat = watch(os.stat)
    os.listdir = watch(os.listdir)
    for name in ("exists", "isfile", "isdir", "islink", "lexists"):  # They may not call `stat`.
        setattr(os.path, name, watch(getattr(os.path, name)))
    sys.addaudithook(audit)


def _check(location: Location, file: object, action: str) -> None:
    if _is_own_call.get() or _trial.is_set():
        return
    # While a dataset is being read, the agent has no loader. The run then sends the samples.
    if not ((location.is_script or is_remote_agent()) and isinstance(file, str | os.PathLike)):
        return
    path = os.path.abspath(os.fsdecode(file))
    if not path.startswith(prefix := f"{location.path}{os.sep}"):
        return
    name = path.removeprefix(prefix).replace(os.sep, "/")
    keys = [key_of(name), *(key_of(f"{each}/") for each in parents_of(name))]
    is_listed = action == "os.scandir" or (action == "listdir" and file not in sys.path)
    if location.missing.intersection(keys) and (is_listed or not stamp_of(path)):
        text = f"It reads {os.path.relpath(path)}. To send files, name them with --input."
        print(f"coterie: {text}", file=sys.__stderr__, flush=True)
        os._exit(EXIT_CANNOT_RUN)
