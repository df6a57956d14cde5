"""The memory limit that `--memory` sets for an agent, and the memory that a process has used."""

from __future__ import annotations

import ctypes
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from coterie.errors import JobError
from coterie.machine.compute.devices import find_devices, visible_gpus
from coterie.machine.limits.resources import (
    MEMORY_FRACTION,
    ROOT,
    memory_available_bytes,
    memory_limit_bytes,
    read_text,
)

LIMIT_VARIABLE = "COTERIE_MEMORY_BYTES"
MIN_BYTES = 10**6  # A smaller number lacks its unit.
METAL_FRACTION = 2 / 3  # of a Mac's memory, which its GPU may use at least
CHECK_INTERVAL_S = 0.01
MAX_GROWTH_BYTES_PER_S = 4e9  # on one core, which page faults limit
_SIZE = re.compile(r"(\d{1,18}(?:\.\d+)?) ?(?:([kmgt])(i?))?b?")


def parse_size(size: object) -> int:
    """Return a memory size in bytes, or raise JobError if it is invalid.

    >>> parse_size("2GB"), parse_size("2Gi"), parse_size("1.5 gb"), parse_size("512MiB")
    (2000000000, 2147483648, 1500000000, 536870912)
    """
    if found := _SIZE.fullmatch(str(size).strip().lower()):
        number, prefix, binary = found.groups(" ")
        num_bytes = float(number) * (1024 if binary == "i" else 1000) ** " kmgt".index(prefix)
        if num_bytes >= MIN_BYTES:
            return int(round(num_bytes, 0))
    raise JobError(f"{size!r:.40} is not a valid amount of memory. Write it like 2GB or 512Mi.")


def limit_environment(size: int | str | None) -> dict[str, str]:
    """Return the environment variables that give a process this memory limit."""
    return {} if size is None else {LIMIT_VARIABLE: str(parse_size(size))}


def own_limit_bytes() -> int | None:
    """Return the memory limit of this process, if it has one."""
    size = os.environ.get(LIMIT_VARIABLE)
    return parse_size(size) if size else None


def agent_memory_bytes(limit: int | None, num_agents: int) -> int:
    """Return the memory that even the smallest of this machine's agents would have."""
    return min(memory_bytes_by_agent(limit, max(1, num_agents)))


def memory_bytes_by_agent(limit: int | None, num_agents: int) -> list[int]:
    """Return the memory of each agent that this machine would start, without importing torch."""
    devices = find_devices()
    gpus = devices.gpus[: max(1, len(visible_gpus()))]  # Agents share the first GPU of other kinds.
    main_bytes = memory_available_bytes()
    if limit and devices.kind == "mps":  # macOS makes room by compressing other programs.
        main_bytes = max(main_bytes, int(METAL_FRACTION * memory_limit_bytes()))
    sizes = [gpu.memory_bytes for gpu in gpus if gpu.memory_bytes] or [main_bytes]
    shares = [
        share_bytes(limit, size, len(range(index, num_agents, len(sizes))))
        for index, size in enumerate(sizes)
    ]
    return [shares[number % len(shares)] for number in range(num_agents)]


def share_bytes(limit: int | None, free_bytes: int, num_sharing: int) -> int:
    """Return an agent's part of a device. Without a limit, some memory is left to other programs.

    >>> share_bytes(None, 1000, 2), share_bytes(450, 1000, 2), share_bytes(900, 1000, 2)
    (400, 450, 500)
    """
    part = free_bytes / max(1, num_sharing)
    return int(MEMORY_FRACTION * part if limit is None else min(limit, part))


def peak_resident_bytes() -> int:
    """Return the peak resident memory of this process, or the current one if that is unknown."""
    found = re.search(r"^VmHWM:\s*(\d+) kB", read_text(ROOT / "proc/self/status"), re.M)
    if found:
        return int(found[1]) * 1024
    memory = psutil.Process().memory_info()
    return int(getattr(memory, "peak_wset", memory.rss))  # Windows records a peak.


def release_freed_memory() -> None:
    """Return freed memory to the system, which the GNU C library would otherwise keep."""
    with suppress(AttributeError, OSError, TypeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


@contextmanager
def releasing_above(resident_bytes: int, num_threads: int | None = None) -> Iterator[None]:
    """Release freed memory whenever this process grows beyond a size, until the block ends.

    The GNU C library reuses freed tensors poorly, so a backward pass can hold several times the
    memory that it needs. Releasing every tensor at once would cost far more page faults.
    """
    has_ended = threading.Event()
    growth_bytes_per_s = MAX_GROWTH_BYTES_PER_S * (num_threads or os.cpu_count() or 1)

    def watch() -> None:
        process = psutil.Process()
        wait_s = CHECK_INTERVAL_S
        while not has_ended.wait(wait_s):
            if (room_bytes := resident_bytes - process.memory_info().rss) < 0:
                release_freed_memory()
            # Each check interrupts the computation, so there is none until the room can be used up.
            wait_s = max(CHECK_INTERVAL_S, room_bytes / growth_bytes_per_s)

    threading.Thread(target=watch, name="memory", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
