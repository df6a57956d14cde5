"""Intercepts a script's accesses to files, and passes them through the active policies.

A function is replaced once, and only while a policy handles it.
"""

from __future__ import annotations

import builtins
import os
import shutil
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from enum import Enum, IntEnum, auto
from functools import cache, partial, reduce
from typing import Any

from coterie.machine.dependencies.import_hooks import after_import
from coterie.machine.dependencies.patching import patched

Handler = Callable[..., Any]
COPY_FILE_COPY_SYMLINK = 0x800  # a flag of Windows


class Policy(IntEnum):
    """A call passes the policies in this order, and its audit events travel back in reverse."""

    OBSERVE = auto()  # notes that the script saves, so that a snapshot can follow
    FETCH = auto()  # brings the files of other machines
    GUARD = auto()  # writes weights atomically, unless the agent has missed steps
    PROTECT = auto()  # drops changes to existing files while a script catches up
    HIDE = auto()  # hides the results of earlier attempts
    KEEP = auto()  # keeps the earlier version of a file, and notes which files are read
    RECORD = auto()  # records what reaches the disk


class Calls(Enum):
    """The functions that policies can handle, each as `module:attribute`."""

    OPEN = ("io:open",)
    # Native writers and readers raise no audit events.
    NATIVE_WRITE = (
        *("torch:save", "torch:ScriptModule.save", "torch.export:save"),
        *("safetensors.torch:serialize_file", "safetensors.numpy:serialize_file"),
    )
    NATIVE_READ = (
        *("torch:jit.load", "torch:from_file", "safetensors:safe_open"),
        *("safetensors.torch:safe_open", "safetensors.numpy:safe_open"),
    )
    TORCH_SAVE = ("torch:save",)
    SAVE_WEIGHTS = ("torch:save", "safetensors.torch:save_file")
    DELETE = ("os:remove", "os:unlink", "os:rmdir", "shutil:rmtree")
    DELETE_FOLDER = ("shutil:rmtree",)
    MOVE = ("os:rename", "os:replace")
    LINK = ("os:link", "os:symlink")
    MAKE_FOLDER = ("os:mkdir",)
    STAT = ("os:stat", "os:lstat")
    EXISTS = ("os:path.exists", "os:path.isfile")  # They are native on Windows.
    CHECK = (
        *("os:path.exists", "os:path.isfile", "os:path.isdir"),
        *("pathlib:Path.exists", "pathlib:Path.is_file", "pathlib:Path.is_dir"),
    )
    LIST_NAMES = ("os:listdir",)
    LIST_ENTRIES = ("os:scandir",)
    GLOB = ("pathlib:Path.glob", "pathlib:Path.rglob")
    RUN_PROGRAM = ("subprocess:run", "subprocess:call", "os:system")  # They wait for its end.
    START_PROCESS = ("multiprocessing.process:BaseProcess.start",)


_FILE_POSITIONS = {
    **dict.fromkeys(Calls.NATIVE_READ.value, 0),
    **dict.fromkeys((*Calls.NATIVE_WRITE.value, *Calls.SAVE_WEIGHTS.value), 1),
}
# These lists begin with the last policy. They are never changed in place, so calls need no lock.
_handlers: dict[str, list[tuple[Policy, Handler]]] = {}
_patches: dict[str, ExitStack] = {}
_lock = threading.RLock()


def intercept(policy: Policy, handlers: Mapping[Calls | str, Handler]) -> ExitStack:
    """Handle calls and named audit events in all threads, until the result is closed.

    The handler of an event gets its arguments. The handler of a call gets a function that continues
    the call, and then its arguments. For native readers and writers, the file is the only argument.
    """
    stack = ExitStack()
    with _lock:
        for key, handler in handlers.items():
            for name in key.value if isinstance(key, Calls) else (key,):
                entries = dict.fromkeys([*_handlers.get(name, ()), (policy, handler)])
                _handlers[name] = sorted(entries, key=lambda entry: -entry[0])
                stack.callback(_remove, name, handler)
                if not isinstance(key, Calls):
                    _add_audit_hook()
                elif name not in _patches:
                    _patches[name] = ExitStack()
                    after_import(name.split(":")[0], partial(_patch, name, _patches[name]))
    return stack


def absolute_path(file: object) -> str:
    """Return the absolute path of a file, or "" for a descriptor or a file object."""
    if isinstance(file, str | bytes | os.PathLike):
        with suppress(OSError, ValueError):  # The working directory may have been deleted.
            return os.path.abspath(os.fsdecode(file))
    return ""


def _remove(name: str, handler: Handler) -> None:
    with _lock:
        _handlers[name] = [entry for entry in _handlers[name] if entry[1] != handler]
        if not _handlers[name] and name in _patches:
            _patches.pop(name).close()


def _patch(name: str, stack: ExitStack, module: Any) -> None:
    *parents, attribute = name.split(":")[1].split(".")
    owner = reduce(lambda each, part: getattr(each, part, None), parents, module)
    # The policy may have ended before the import, and newer releases of torch lack TorchScript.
    if _patches.get(name) is stack and hasattr(owner, attribute):
        call = _call_with_file if name in _FILE_POSITIONS else _call
        others = [builtins] if name in Calls.OPEN.value else []
        original = getattr(owner, attribute)
        stack.enter_context(patched(owner, attribute, partial(call, name), *others))
        if name in Calls.OPEN.value and hasattr(windows := sys.modules.get("_winapi"), "CopyFile2"):
            stack.enter_context(patched(windows, "CopyFile2", _copy_with_open))
        # `shutil` skips a function that these sets lack.
        for known in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
            if owner is os and original in known:
                known.add(replacement := getattr(owner, attribute))
                stack.callback(known.discard, replacement)


def _copy_with_open(_: Handler, source: str, target: str, flags: int) -> None:
    """Replace the native copy that `shutil.copy2` and `Path.copy` use on Windows."""
    follows_links = not flags & COPY_FILE_COPY_SYMLINK
    shutil.copyfile(source, target, follow_symlinks=follows_links)
    shutil.copystat(source, target, follow_symlinks=follows_links)


def _call(name: str, function: Handler, /, *args: Any, **options: Any) -> Any:
    for _, handler in _handlers[name]:
        function = partial(handler, function)
    return function(*args, **options)


def _call_with_file(name: str, function: Handler, /, *args: Any, **options: Any) -> Any:
    if len(args) > (position := _FILE_POSITIONS[name]):
        before, after = args[:position], args[position + 1 :]
        return _call(name, lambda file: function(*before, file, *after, **options), args[position])
    if (key := "f" if "f" in options else "filename") in options:
        return _call(name, lambda file: function(*args, **{**options, key: file}), options[key])
    return function(*args, **options)


@cache  # An audit hook cannot be removed.
def _add_audit_hook() -> None:
    handlers = _handlers  # The hook still runs after the interpreter has cleared this module.

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in handlers:
            for _, handler in handlers[event]:
                handler(*args)

    sys.addaudithook(audit)
