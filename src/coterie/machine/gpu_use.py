"""Tells when other programs use so much of a GPU's memory that it should be left alone."""

from __future__ import annotations

import subprocess
from collections.abc import Collection
from dataclasses import dataclass

from coterie.errors import JobError
from coterie.machine.resources import NVIDIA_SMI_TIMEOUT_S

YIELD_ABOVE = 0.25  # This leaves room for a desktop.
FREE_AFTER_S = 30.0  # A program may free its memory briefly, for example between two runs.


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
    """Return the use of NVIDIA's GPUs, without those for which the driver reports none."""
    gpus = _query("--query-gpu=index,uuid,memory.used,memory.total", num_columns=4)
    programs = _query("--query-compute-apps=gpu_uuid,pid,used_memory", num_columns=3)
    return [
        GpuUse(
            *(index, uuid, int(used), int(total)),
            {int(pid): int(mib) for gpu, pid, mib in programs if gpu == uuid},
        )
        for index, uuid, used, total in gpus
        if int(total)
    ]


def _query(option: str, num_columns: int) -> list[list[str]]:
    command = ["nvidia-smi", option, "--format=csv,noheader,nounits"]
    try:
        output = subprocess.run(command, capture_output=True, timeout=NVIDIA_SMI_TIMEOUT_S).stdout
    except (OSError, subprocess.SubprocessError):
        return []
    rows = [line.replace(",", " ").split() for line in output.decode(errors="replace").splitlines()]
    return [row for row in rows if len(row) == num_columns and "".join(row[-2:]).isdecimal()]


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
