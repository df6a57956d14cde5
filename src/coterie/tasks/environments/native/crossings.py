"""Traffic signal control on a grid of crossings, in which queues of cars drive straight ahead.

Legend: V games, K selected games, P crossings, L lanes (four into each crossing), D steps until a
moving car reaches the next crossing.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.tasks.environments.base import Indices, Outcome, Spaces
from coterie.tasks.environments.games import joint_spaces, table_of, timed_outcome
from coterie.tasks.environments.native.base import ArrayNative, check_counts

STEP_S = 5.0
HEADINGS = ((1, 0), (-1, 0), (0, 1), (0, -1))  # south, north, east, west, as (row, column)
FLOW = 3  # cars that pass a green light in a step
CAPACITY = 20  # cars on a 150 m lane between two crossings
DRIVING_STEPS = 3  # along a lane, at 36 km/h


class Crossings(ArrayNative):
    """A multi-agent game in which each player controls the signal of one crossing.

    Action 0 gives green to north and south, and action 1 to east and west. No car passes in the
    step in which a signal changes. For each heading, a player observes the waiting cars, the cars
    that arrive in each of the next steps, and the cars on the lane ahead. It also observes its own
    phase. Its reward is the negative waiting time at its crossing, in minutes.

    Args:
        num: The number of parallel games.
        seed: The random seed.
        rows: The number of rows of crossings.
        columns: The number of columns of crossings.
        cars_per_hour: The mean demand of each road into the grid. Each episode draws the demand of
            each road between 0 and twice this value.
        max_steps: The length of an episode, in steps of five seconds.

    Raises:
        JobError: If an argument is invalid.

    >>> list(Crossings(1, seed=0, rows=1, columns=2).players)
    ['signal_0_0', 'signal_0_1']
    """

    stored = ("waiting_VL", "driving_VDL", "demand_VL", "phases_VP", "num_steps_V")

    def __init__(
        self,
        num: int,
        seed: int,
        rows: int = 3,
        columns: int = 3,
        cars_per_hour: float = 450.0,
        max_steps: int = 120,
    ) -> None:
        super().__init__(num, seed)
        check_counts(rows=rows, columns=columns, max_steps=max_steps)
        if not cars_per_hour >= 0:
            raise JobError(f"`cars_per_hour` must be at least 0, but is {cars_per_hour}.")
        places = list(itertools.product(range(rows), range(columns)))
        spaces = Spaces(((2 + DRIVING_STEPS) * len(HEADINGS) + 1,), num_actions=2)
        self.players = {f"signal_{row}_{column}": spaces for row, column in places}
        self.spaces = joint_spaces(self.players)
        lanes = {lane: at for at, lane in enumerate(itertools.product(places, HEADINGS))}
        self._ahead_L, self._behind_L = (  # −1 outside the grid
            np.array([lanes.get(((r + d * h[0], c + d * h[1]), h), -1) for (r, c), h in lanes])
            for d in (1, -1)
        )
        self._phases_L = np.tile([0, 0, 1, 1], len(places))
        self._mean_demand = cars_per_hour * STEP_S / 3600
        self._max_steps = max_steps
        self.waiting_VL = np.zeros((num, len(lanes)), dtype=np.intp)
        self.driving_VDL = np.zeros((num, DRIVING_STEPS, len(lanes)), dtype=np.intp)
        self.demand_VL = np.zeros((num, len(lanes)))
        self.phases_VP = np.zeros((num, len(places)), dtype=np.intp)
        self.num_steps_V = np.zeros(num, dtype=np.intp)

    def reset(self, which: Indices) -> NDArray[np.float32]:
        """Start with empty roads and a new demand."""
        self.waiting_VL[which] = self.driving_VDL[which] = 0
        self.phases_VP[which] = self.num_steps_V[which] = 0
        drawn_KL = self.random.uniform(0, 2 * self._mean_demand, self.demand_VL[which].shape)
        self.demand_VL[which] = drawn_KL * (self._behind_L < 0)
        return self._table(which)

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Set all signals for five seconds."""
        phases_KP = actions.astype(np.intp)
        green_KP = np.where(phases_KP == self.phases_VP[which], phases_KP, -1)
        is_green_KL = green_KP.repeat(len(HEADINGS), axis=1) == self._phases_L
        cars_KL = self.waiting_VL[which] + self.driving_VDL[which, 0]
        room_KL = CAPACITY - self._cars_ahead(which)
        passing_KL = np.minimum(cars_KL, np.minimum(FLOW * is_green_KL, room_KL))
        entering_KL = self.random.poisson(self.demand_VL[which])
        self.waiting_VL[which] = cars_KL - passing_KL
        self.driving_VDL[which, :-1] = self.driving_VDL[which, 1:]
        self.driving_VDL[which, -1] = _of_lanes(passing_KL, self._behind_L) + entering_KL
        self.phases_VP[which] = phases_KP
        self.num_steps_V[which] += 1
        waiting_KP = self.waiting_VL[which].reshape(*phases_KP.shape, -1).sum(2)
        is_over_K = self.num_steps_V[which] >= self._max_steps
        return timed_outcome(self._table(which), -waiting_KP * STEP_S / 60, is_over_K)

    def _cars_ahead(self, which: Indices) -> NDArray[Any]:
        return _of_lanes(self.waiting_VL[which] + self.driving_VDL[which].sum(1), self._ahead_L)

    def _table(self, which: Indices) -> NDArray[np.float32]:
        driving_DKL = self.driving_VDL[which].swapaxes(0, 1)
        counts = (self.waiting_VL[which], *driving_DKL, self._cars_ahead(which))
        parts = [each.reshape(len(which), -1, len(HEADINGS)) for each in counts]
        parts.append(self.phases_VP[which][..., None])
        return table_of(np.concatenate(parts, axis=2), self.spaces)


def _of_lanes(cars_KL: NDArray[Any], lanes_L: Indices) -> NDArray[Any]:
    return np.where(lanes_L >= 0, cars_KL[:, lanes_L], 0)
