"""The job shop equals that of JobShopLib, step by step."""

from __future__ import annotations

import numpy as np

from coterie.tasks.environments.native import JobShop

ONE = np.arange(1)
# Recorded from Dispatcher and MakespanReward of job-shop-lib 1.7.2, on ft06 in a random order.
JOBS = """
0 5 5 0 0 3 4 3 1 0 0 3 4 1 1 1 5 3 1 2 3 2 5 2 1 0 2 4 2 4 4 3 4 5 2 5
"""
ENDS = """
1 3 6 4 10 15 10 20 23 17 20 25 26 30 40 50 59 28 60 35 48 39 70 67 64 54 79 59 80 71 82 80 83
74 87 75
"""
REWARDS = """
-1 -2 -3 0 -4 -5 0 -5 -3 0 0 -2 -1 -4 -10 -10 -9 0 -1 0 0 0 -10 0 0 0 -9 0 -1 0 -2 0 -1 0 -4 0
"""


def test_operations_end_and_are_rewarded_as_in_the_reference():
    shop = JobShop(1, 0)
    recorded = np.array([text.split() for text in (JOBS, ENDS, REWARDS)], dtype=int).T
    for _ in range(2):
        shop.reset(ONE)
        for step, (job, end, reward) in enumerate(recorded):
            outcome = shop.step(ONE, np.array([job]))
            assert (shop.job_ends_VJ[0, job], outcome.rewards[0]) == (end, reward)
            assert outcome.terminated[0] == (step == 35)


def test_a_job_that_is_done_stands_for_the_next_one():
    shop = JobShop(1, 0, [[("saw", 1)], [("saw", 2)], [("saw", 4)]])
    assert [shop.step(ONE, np.array([1])).rewards[0] for _ in range(3)] == [-2, -4, -1]
