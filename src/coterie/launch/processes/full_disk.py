"""Lets a remote agent whose disk is full leave the run, and join it again later."""

from __future__ import annotations

import errno
import os
import sys
import time
from contextlib import suppress

from coterie.cluster.back_off import BackOff
from coterie.config.hidden_secrets import hide_secrets
from coterie.runs.log.event_text import printable

FULL_DISK_TEXTS = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT)))


def is_disk_full(error: BaseException | None) -> bool:
    """Return whether an error, or one that has led to it, reports a full disk.

    The system's text is searched, because an error of the user's code arrives here only as text.

    >>> is_disk_full(OSError(errno.ENOSPC, FULL_DISK_TEXTS[0])), is_disk_full(KeyError())
    (True, False)
    """
    while error is not None and not any(text in str(error) for text in FULL_DISK_TEXTS):
        error = error.__cause__ or error.__context__
    return error is not None


def wait_for_space(error: BaseException, back_off: BackOff) -> None:
    """Say why this agent has left, and wait until it may try again."""
    wait_s = back_off.add_failure(time.monotonic(), str(error), is_lasting=True)
    problem = printable(hide_secrets(str(error))).rstrip(".")
    with suppress(OSError):  # The output may be on the same disk.
        print(
            f"coterie: This agent has left the run, because its disk is full ({problem}). Free "
            f"some space. It joins again in {wait_s:.0f} s.",
            file=sys.stderr,
            flush=True,
        )
    time.sleep(wait_s)
