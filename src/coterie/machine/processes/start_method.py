"""Chooses how `multiprocessing` starts the processes of a user's code, such as loader workers."""

from __future__ import annotations

import multiprocessing
import sys


def fork_by_default() -> None:
    """Make "fork" the default on Linux, where Python's is "forkserver".

    Only a forked worker inherits the access to another machine's samples, and the hooks that fetch,
    compare and record files. Unlike `set_start_method`, this leaves the user free to choose.
    """
    if sys.platform == "linux":
        default = multiprocessing.get_context.__self__  # type: ignore[attr-defined]
        default._default_context = multiprocessing.get_context("fork")
