"""Limits the memory of a host with a control group, which also counts the files that it caches."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from benchmarks.testbed.links import BedError
from coterie.machine.limits.resources import cgroup_of

JOIN = 'echo $$ > "$1/cgroup.procs" || exit 125; shift; exec "$@"'


def limit_memory(cpu_group: Path | None, num_bytes: int) -> list[str]:
    """Limit the host that has this CPU group, and return the command prefix for its programs."""
    tree = cgroup_of("memory")
    if tree is None or cpu_group is None:
        raise BedError("Memory can only be limited with control groups. Run as root on Linux.")
    group = tree.own / cpu_group.name if tree.version == 1 else cpu_group
    try:
        if tree.version == 1:
            group.mkdir(exist_ok=True)
            (group / "memory.limit_in_bytes").write_text(str(num_bytes))
            (group / "memory.swappiness").write_text("0")
        else:
            (group.parent / "cgroup.subtree_control").write_text("+memory")
            (group / "memory.max").write_text(str(num_bytes))
            (group / "memory.swap.max").write_text("0")
    except OSError as error:
        raise BedError(f"The memory of {group} cannot be limited ({error}). Run as root.") from None
    return ["sh", "-c", JOIN, "sh", str(group)]


def evict_from_page_cache(paths: Iterable[Path]) -> None:
    """Drop files from the page cache, where a host could read them without being charged."""
    for path in paths:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
