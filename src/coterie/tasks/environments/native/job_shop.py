"""Job-shop scheduling, in which each job visits the machines in its own order.

Legend: V environments, K selected environments, J jobs, O operations of a job, M machines.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.tasks.environments.base import Indices, Outcome, Spaces
from coterie.tasks.environments.native.base import ArrayNative

Jobs = Sequence[Sequence[Sequence[float]]]  # for each job its operations, as (machine, duration)

FT06: Jobs = (  # Muth and Thompson 1963, Industrial Scheduling; the optimal makespan is 55
    ((2, 1), (0, 3), (1, 6), (3, 7), (5, 3), (4, 6)),
    ((1, 8), (2, 5), (4, 10), (5, 10), (0, 10), (3, 4)),
    ((2, 5), (3, 4), (5, 8), (0, 9), (1, 1), (4, 7)),
    ((1, 5), (0, 5), (2, 5), (3, 3), (4, 8), (5, 9)),
    ((2, 9), (1, 3), (4, 5), (5, 4), (0, 3), (3, 1)),
    ((1, 3), (3, 3), (5, 9), (0, 10), (4, 4), (2, 1)),
)
NUM_FEATURES = 4  # per job


class JobShop(ArrayNative):
    """A scheduling environment whose return is the negative makespan.

    An action selects the job whose next operation is appended to its machine's queue. If that job
    is finished, the next unfinished job is used instead.

    Args:
        num: The number of parallel copies.
        seed: The random seed. The environment itself is deterministic.
        jobs: For each job, its operations as (machine, duration). The default is the instance FT06.

    Raises:
        JobError: If `jobs` is malformed.

    >>> shop, which = JobShop(1, seed=0, jobs=[[(0, 2), (1, 3)], [(1, 4)]]), np.arange(1)
    >>> [shop.step(which, np.array([job])).rewards.item() for job in (1, 0, 0)]
    [-4.0, 0.0, -3.0]
    """

    stored = ("num_done_VJ", "job_ends_VJ", "machine_ends_VM")

    def __init__(self, num: int, seed: int, jobs: Jobs = FT06) -> None:
        super().__init__(num, seed)
        self._machines_JO, self._durations_JO = _read_jobs(jobs)
        self._lengths_J = np.array([len(job) for job in jobs])
        self._work_left_JO = self._durations_JO[:, ::-1].cumsum(1)[:, ::-1]
        self.spaces = Spaces((NUM_FEATURES * len(jobs),), num_actions=len(jobs))
        self.num_done_VJ = np.zeros((num, len(jobs)), dtype=np.intp)
        self.job_ends_VJ = np.zeros((num, len(jobs)))
        self.machine_ends_VM = np.zeros((num, self._machines_JO.max() + 1))

    def reset(self, which: Indices) -> NDArray[Any]:
        """Start with empty schedules."""
        self.num_done_VJ[which] = self.job_ends_VJ[which] = self.machine_ends_VM[which] = 0
        return self._observe(which)

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Schedule one operation in each copy. The reward is minus the growth of the makespan."""
        num_jobs = len(self._lengths_J)
        distances_KJ = (np.arange(num_jobs) - actions[:, None]) % num_jobs
        is_open_KJ = self.num_done_VJ[which] < self._lengths_J
        jobs_K = np.where(is_open_KJ, distances_KJ, num_jobs).argmin(1)
        operation = (jobs_K, self.num_done_VJ[which, jobs_K])
        job = (which, jobs_K)
        machine = (which, self._machines_JO[operation])
        makespans_K = self.job_ends_VJ[which].max(1)
        starts_K = np.maximum(self.job_ends_VJ[job], self.machine_ends_VM[machine])
        ends_K = starts_K + self._durations_JO[operation]
        self.job_ends_VJ[job] = self.machine_ends_VM[machine] = ends_K
        self.num_done_VJ[job] += 1
        rewards_K = np.minimum(makespans_K - ends_K, 0.0).astype(np.float32)
        is_done_K = (self.num_done_VJ[which] == self._lengths_J).all(1)
        return Outcome(self._observe(which), rewards_K, is_done_K, np.zeros_like(is_done_K))

    def _observe(self, which: Indices) -> NDArray[np.float32]:
        """Return whether each job is open, its next duration and start, and its remaining work."""
        operations = (np.arange(len(self._lengths_J)), self.num_done_VJ[which])
        is_open_KJ = self.num_done_VJ[which] < self._lengths_J
        ends_KJ = self.job_ends_VJ[which]
        free_KJ = self.machine_ends_VM[which[:, None], self._machines_JO[operations]]
        starts_KJ = np.maximum(ends_KJ, free_KJ) - ends_KJ.max(1, keepdims=True)
        longest = self._durations_JO.max() or 1.0
        features = (
            is_open_KJ,
            self._durations_JO[operations] / longest,
            is_open_KJ * starts_KJ / longest,
            self._work_left_JO[operations] / (self._work_left_JO.max() or 1.0),
        )
        return np.concatenate(features, axis=1, dtype=np.float32)


def _read_jobs(jobs: Jobs) -> tuple[Indices, NDArray[np.float64]]:
    """Return the machine indices and durations. Each job is padded with an empty operation."""
    expected = "`jobs` must hold lists of [machine, duration], such as [[[0, 3], [1, 2]], [[1, 4]]]"
    numbers: dict[object, int] = {}
    try:
        table_JO2 = np.zeros((len(jobs), max(map(len, jobs)) + 1, 2))
        for row_O2, job in zip(table_JO2, jobs, strict=True):
            row_O2[: len(job)] = [(numbers.setdefault(m, len(numbers)), time) for m, time in job]
    except (TypeError, ValueError) as error:
        raise JobError(f"{expected}, but is {jobs!r:.60}.") from error
    if not (np.isfinite(table_JO2) & (table_JO2 >= 0)).all():
        raise JobError(f"{expected}, but a duration is missing or negative.")
    return table_JO2[..., 0].astype(np.intp), table_JO2[..., 1]
