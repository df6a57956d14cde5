"""The crossings equal a plain simulation of the same rules that moves one car at a time."""

from __future__ import annotations

import itertools
from collections import Counter

import numpy as np

from coterie.tasks.environments.games import FIRST_SEEN, REWARD
from coterie.tasks.environments.native import Crossings

PLACES = list(itertools.product(range(2), range(3)))
HEADINGS = [(1, 0), (-1, 0), (0, 1), (0, -1)]


def ahead(lane, distance=1):
    (row, column), (down, right) = lane
    return (row + distance * down, column + distance * right), (down, right)


def move(cars, others, old_phases, phases):
    """The lanes of the cars that wait, and of those that drive."""
    occupied, passed, waiting, driving = Counter(cars + others), Counter(), [], []
    for lane in cars:
        at, is_east_west = PLACES.index(lane[0]), lane[1][1] != 0
        is_green = old_phases[at] == phases[at] == is_east_west
        if is_green and passed[lane] < 3 and occupied[ahead(lane)] < 20:
            passed[lane] += 1
            occupied[ahead(lane)] += 1
            driving += [ahead(lane)] if ahead(lane)[0] in PLACES else []
        else:
            waiting.append(lane)
    return waiting, driving


def test_all_counts_and_rewards_equal_those_of_single_cars():
    town, which = Crossings(2, 0, rows=2, columns=3, cars_per_hour=900), np.array([1])
    town.reset(which)
    waiting, near, middle, driving = [], [], [], []
    random, phases, fullest = np.random.default_rng(0), np.zeros(6, dtype=int), 0
    for step in range(120):
        old_phases, phases = phases, phases ^ (random.random(6) < 0.1)
        outcome = town.step(which, phases[None])
        arrived, near, middle = near, middle, driving
        waiting, driving = move(waiting + arrived, near + middle, old_phases, phases)
        newest = town.driving_VDL[1, -1]
        for lane, num in zip(itertools.product(PLACES, HEADINGS), newest, strict=True):
            driving += [lane] * num if ahead(lane, -1)[0] not in PLACES else []  # they enter
        counts = [(Counter(cars), 0) for cars in (waiting, near, middle, driving)]
        counts.append((Counter(waiting + near + middle + driving), 1))
        for place, row, phase in zip(PLACES, outcome.observations[0], phases, strict=True):
            seen = [count[ahead((place, h), far)] for count, far in counts for h in HEADINGS]
            assert row[FIRST_SEEN:-2].tolist() == [*seen, phase]
            assert row[REWARD] == np.float32(-sum(seen[:4]) / 12)
            fullest = max(fullest, *seen[-4:])
        assert outcome.truncated[0] == (step == 119)
    assert fullest == 20


def test_as_many_cars_enter_as_the_demand_says():
    town, which = Crossings(4000, 0, rows=1, columns=1, cars_per_hour=720), np.arange(4000)
    town.reset(which)
    town.step(which, np.zeros((4000, 1)))
    assert abs(town.driving_VDL[:, -1].mean() - 1.0) < 0.03
