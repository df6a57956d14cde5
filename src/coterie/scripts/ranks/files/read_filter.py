"""Puts the ranks of a joined machine under the seccomp filter, which fetches what they read."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.fetch.held_reads import (
    SUPPLIER_FILE,
    HeldReads,
    Supplier,
    announce_listing,
)
from coterie.machine.files.written_paths import (
    OBSERVE_VARIABLE,
    Use,
    can_report_writes,
    listen_for_writes,
    report_writes,
)
from coterie.runs.folder.written_files import REPORTING_FILE, WORKSPACE_VARIABLE, WrittenFiles
from coterie.scripts.files.file_layer import Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import unwatched

FILTER_REMEDY = f"Join this machine with {OBSERVE_VARIABLE}=off"
INTERRUPTED = (
    f"a signal has interrupted a file access, so a file may have seemed missing. {FILTER_REMEDY} "
    "if that happens again"
)


@dataclass(frozen=True)
class ReadFilter:
    """An agent's end of the filter."""

    address: str = ""  # for `install_filter`. It is empty if the ranks inherit a lender's filter.
    interrupted: threading.Event = field(default_factory=threading.Event)


@contextmanager
def filter_reads(files: WrittenFiles, requests: str) -> Iterator[ReadFilter | None]:
    """Have the ranks' system calls wait for the server at `requests`, or else yield None."""
    supplier = Supplier(
        project=str(files.project), records=str(files.folder), address=requests, pid=os.getpid()
    )
    visit = os.environ.get(WORKSPACE_VARIABLE, "")
    if visit and all(Path(visit, each).exists() for each in (SUPPLIER_FILE, REPORTING_FILE)):
        Path(visit, SUPPLIER_FILE).write_text(supplier.model_dump_json(), "utf-8")
        yield ReadFilter()
        return
    interrupted = threading.Event()
    reads = HeldReads(supplier)

    def hold(path: str, use: Use, thread: int) -> Callable[[], None] | None:
        with unwatched():  # A workspace would take these checks for needs of the script.
            return reads.hold(path, use, thread)

    with listen_for_writes(_ignore, _ignore, interrupted.set, hold=hold) as address:
        yield ReadFilter(address, interrupted) if address and can_report_writes() else None


def announce_listings() -> ExitStack:
    """Tell the filter of Python's own listings in this process, until the result is closed."""

    def announce(folder: object) -> None:
        if path := absolute_path("." if folder is None else folder):
            announce_listing(path)

    # This policy sees an event last, so no other listing comes between the announcement and it.
    return intercept(Policy.OBSERVE, dict.fromkeys(("os.listdir", "os.scandir"), announce))


def install_filter(address: str) -> None:
    """Put this thread and all that it starts under the filter of the agent at an address."""
    if not report_writes(address, has_reads=True):
        raise OSError(f"Coterie cannot observe the files that the script reads. {FILTER_REMEDY}.")


def _ignore(*_: object) -> None:
    pass
