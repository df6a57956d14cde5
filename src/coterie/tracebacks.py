"""Extracts the traceback of the user's code from an error, without Coterie's own frames."""

from __future__ import annotations

import re
import sys
import sysconfig
import traceback
from pathlib import Path
from types import FrameType

from coterie.errors import CoterieError, SampleError, UserCodeError

_PACKAGE = str(Path(__file__).parent)
_LIBRARY_FILE = re.compile(rf"^{re.escape(_PACKAGE)}|^<frozen|[\\/](torch|importlib)[\\/]")
_INSTALLED_FILE = re.compile(r".*[\\/](?:site|dist)-packages[\\/](.+)")
_MAX_FRAMES = 20  # of a traceback, its last ones
_TRACEBACK_START = re.compile(
    r"\n(?=[ +]*(?:Exception Group )?Traceback \(most recent call last\))"
)


def describe_error(error: BaseException) -> str:
    """Format a traceback without Coterie's frames, unless it has no others.

    >>> try:
    ...     {}["a"]
    ... except KeyError as error:
    ...     describe_error(error).splitlines()[-1]
    "KeyError: 'a'"
    """
    report = traceback.TracebackException.from_exception(error)
    part: traceback.TracebackException | None = report
    while part is not None:
        own = (_PACKAGE, "<frozen runpy>")  # which runs scripts
        users = [frame for frame in part.stack if not frame.filename.startswith(own)]
        part.stack[:] = (users or part.stack)[-_MAX_FRAMES:]
        part = part.__cause__ or part.__context__
    return "".join(report.format()).rstrip()


def is_of_user_code(error: BaseException) -> bool:
    """Return whether the user's code or samples caused an error."""
    return isinstance(error, UserCodeError | SampleError) or not isinstance(error, CoterieError)


def traceback_of(error: BaseException) -> str:
    """Return the traceback of the user's code behind an error, or "" if that code is not in it.

    For example, when torch rejects labels of the wrong shape, the message alone explains the
    problem.
    """
    root = root_of(error)
    if isinstance(root, CoterieError):
        return ""
    frames = traceback.extract_tb(root.__traceback__)
    has_own_line = any(not _LIBRARY_FILE.search(frame.filename) for frame in frames)
    return describe_error(root) if has_own_line else ""


def root_of(error: BaseException) -> BaseException:
    """Return the user's exception that caused an error, or else the error itself."""
    return (error.__cause__ or error) if isinstance(error, UserCodeError) else error


def split_traceback(text: str) -> tuple[str, str]:
    """Split text into a one-line message and the traceback that may follow it.

    >>> split_traceback("it failed;\\ncorrect it\\nTraceback (most recent call last):\\n  …")
    ('it failed; correct it', 'Traceback (most recent call last):\\n  …')
    """
    message, *rest = _TRACEBACK_START.split(text, maxsplit=1)
    return " ".join(message.split()), "".join(rest)


def where_thread_stands(thread_id: int) -> str:
    """Return a thread's innermost line of the user's code, or else of a library, or of Python.

    The text looks like "train.py:12 in __getitem__". It is empty if the thread has ended.
    """
    places = []
    for frame in frames_of_thread(thread_id):
        distance, name = _classify(frame.f_code.co_filename)
        places.append((distance, f"{name}:{frame.f_lineno} in {frame.f_code.co_name}"))
    return min(places, key=lambda place: place[0], default=(0, ""))[1]


def frames_of_thread(thread_id: int) -> list[FrameType]:
    """Return a thread's frames from the innermost outwards, or none if it has ended."""
    frame = sys._current_frames().get(thread_id)
    return [each for each, _ in traceback.walk_stack(frame)] if frame else []


def _classify(filename: str) -> tuple[int, str]:
    """Return 0 for the user's file, 1 for a library's or 2 for Python's, and a short name."""
    path = Path(filename)
    if path.is_relative_to(_PACKAGE):
        return 1, path.relative_to(Path(_PACKAGE).parent).as_posix()
    if installed := _INSTALLED_FILE.match(filename):
        return 1, Path(installed[1]).as_posix()
    is_command = path.stem == "coterie" or path.parent.name == "coterie.exe"
    is_pythons = filename.startswith("<") or path.is_relative_to(sysconfig.get_path("stdlib"))
    return 2 if is_command or is_pythons else 0, path.name
