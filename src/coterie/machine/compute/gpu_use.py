"""Tells when other programs use so much of a GPU's memory that it should be left alone."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from xml.etree import ElementTree

from coterie.errors import JobError
from coterie.machine.limits.resources import CSV_FORMAT, MIB, system_memory_bytes, tool_output

YIELD_ABOVE = 0.25  # This leaves room for a desktop.
FREE_AFTER_S = 30.0  # A program may free its memory briefly, for example between two runs.
UNREADABLE = (
    "nvidia-smi does not show whether other programs use it; run nvidia-smi to see why, or pass "
    "--yield-above 1"
)


@dataclass(frozen=True)
class GpuUse:
    """The memory of one GPU, as `nvidia-smi` reports it."""

    index: str
    uuid: str
    used_mib: int
    total_mib: int
    mib_by_pid: dict[int, int]

    def share_of_others(self, own_pids: Collection[int]) -> float | None:
        """Return the share that other processes use, or None if it cannot be told from ours.

        Containers hide the IDs of processes, and Windows hides their memory.

        >>> use = GpuUse("0", "GPU-1", 900, 1000, {7: 600})
        >>> [use.share_of_others(pids) for pids in ([], [7, 8], [8])]
        [0.9, 0.3, None]
        """
        own_mib = [self.mib_by_pid[pid] for pid in own_pids if pid in self.mib_by_pid]
        if own_pids and not own_mib:
            return None
        return (self.used_mib - sum(own_mib)) / self.total_mib


def check_share(share: float) -> None:
    """Raise JobError unless this is a valid value of `--yield-above`."""
    if not 0 < share <= 1:
        raise JobError("--yield-above must be above 0 and at most 1. Write 25% as 0.25.")


def read_gpu_use() -> list[GpuUse]:
    """Return the use of NVIDIA's GPUs, without those for which the driver reports an error."""
    gpus = _query("--query-gpu=index,uuid,memory.used,memory.total", num_columns=4)
    programs = _read_programs()
    uses = []
    for index, uuid, used, total in gpus:
        mib_by_pid = {pid: mib for gpu, pid, mib in programs if gpu == uuid}
        if used.isdecimal() and total.isdecimal() and int(total):
            uses.append(GpuUse(index, uuid, int(used), int(total), mib_by_pid))
        elif total in ("[N/A]", "[Not Supported]"):  # The GPU shares the main memory.
            total_mib = system_memory_bytes()[0] // MIB
            uses.append(GpuUse(index, uuid, sum(mib_by_pid.values()), total_mib, mib_by_pid))
    return uses


def read_mig_use() -> list[GpuUse]:
    """Return the use of each MIG instance. Only the list has its UUID, and only XML its memory."""
    mib_by_pid = {pid: mib for _, pid, mib in _read_programs()}
    uses = []
    with suppress(ElementTree.ParseError):
        report = ElementTree.fromstring(tool_output("nvidia-smi", "-q", "-x"))
        listing = tool_output("nvidia-smi", "-L")
        for gpu, lines in re.findall(r"UUID: (GPU-[\w-]+)\)((?:\s+MIG .*)+)", listing):
            for index, uuid in re.findall(r"Device +(\d+): \(UUID: (\S+)\)", lines):
                path = f"gpu[uuid='{gpu}']/mig_devices/mig_device[index='{index}']/fb_memory_usage"
                used, total = (report.findtext(f"{path}/{n}", "") for n in ("used", "total"))
                if sizes := re.fullmatch(r"(\d+) MiB ([1-9]\d*) MiB", f"{used} {total}"):
                    uses.append(GpuUse("", uuid, int(sizes[1]), int(sizes[2]), mib_by_pid))
    return uses


def _read_programs() -> list[tuple[str, int, int]]:
    rows = _query("--query-compute-apps=gpu_uuid,pid,used_memory", num_columns=3)
    return [
        (gpu, int(pid), int(mib)) for gpu, pid, mib in rows if pid.isdecimal() and mib.isdecimal()
    ]


def _query(option: str, num_columns: int) -> list[list[str]]:
    # One broken GPU makes the command fail, although it still lists the others.
    lines = tool_output("nvidia-smi", option, CSV_FORMAT, check=False).splitlines()
    rows = [[cell.strip() for cell in line.split(",")] for line in lines]
    return [row for row in rows if len(row) == num_columns]


@dataclass
class GpuClaim:
    """Decides from successive readings whether other programs have a GPU."""

    reason: str = ""
    _was_above: bool = False
    _free_at_s: float = 0.0

    def update(self, share: float | None, limit: float, is_working: bool, now_s: float) -> None:
        """Take a reading. An agent leaves only after two, since its own memory may just change."""
        is_above = share is not None and share > limit
        if is_above and (self._was_above or self.reason or not is_working):
            self.reason = f"other programs use more than {limit:.0%} of its memory"
            self._free_at_s = now_s + FREE_AFTER_S
        elif now_s >= self._free_at_s:
            self.reason = ""
        self._was_above = is_above
