"""Reads a file's status on Coterie's own behalf, so that it does not count as a job's access."""

from __future__ import annotations

import os
import sys

# The system ignores the folder's descriptor if a path is absolute, but the seccomp filter sees it.
OWN_CALL_DESCRIPTOR = 0x7FFFC07E
# In a queued job, Python's function is wrapped by one that logs its calls.
_lstat = getattr(os.lstat, "__wrapped__", os.lstat)


def own_lstat(path: str | os.PathLike[str]) -> os.stat_result:
    """Return what `os.lstat` does, without waiting for the filter."""
    text = os.fspath(path)
    if sys.platform != "linux" or not text:
        return _lstat(text)
    if not text.startswith("/"):
        text = f"{os.getcwd()}/{text}"
    return _lstat(text, dir_fd=OWN_CALL_DESCRIPTOR)
