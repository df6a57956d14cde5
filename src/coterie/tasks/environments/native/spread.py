"""An array-native version of cooperative navigation (Lowe et al. 2017).

Legend: V games, K selected games, P players, L landmarks, O other players.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments.base import Indices, Outcome, Spaces
from coterie.tasks.environments.games import joint_spaces, table_of, timed_outcome
from coterie.tasks.environments.native.base import ArrayNative, check_counts

PUSHES = 5.0 * np.array([(0, 0), (-1, 0), (1, 0), (0, -1), (0, 1)])
STEP_S = 0.1
DAMPING = 0.25
DIAMETER = 0.3
CONTACT_FORCE = 100.0
CONTACT_MARGIN = 1e-3


class Spread(ArrayNative):
    """A game in which the players must cover one landmark each without colliding.

    It follows the rules of MPE2's `simple_spread_v3`.

    Args:
        num: The number of parallel games.
        seed: The random seed.
        num_players: The number of players, and of landmarks.
        max_steps: The length of an episode.

    Raises:
        JobError: If an argument is invalid.

    >>> Spread(2, seed=0).players["agent_2"].observation_shape
    (18,)
    """

    stored = ("positions_VP2", "speeds_VP2", "landmarks_VL2", "num_steps_V")

    def __init__(self, num: int, seed: int, num_players: int = 3, max_steps: int = 25) -> None:
        super().__init__(num, seed)
        check_counts(num_players=num_players, max_steps=max_steps)
        spaces = Spaces((6 * num_players,), num_actions=len(PUSHES))
        self.players = {f"agent_{number}": spaces for number in range(num_players)}
        self.spaces = joint_spaces(self.players)
        self._max_steps = max_steps
        self._others_PO = np.nonzero(1 - np.eye(num_players))[1].reshape(num_players, -1)
        self.positions_VP2, self.speeds_VP2, self.landmarks_VL2 = np.zeros((3, num, num_players, 2))
        self.num_steps_V = np.zeros(num, dtype=np.intp)

    def reset(self, which: Indices) -> NDArray[np.float32]:
        """Place the players and landmarks at random."""
        drawn = self.random.uniform(-1, 1, (2, len(which), len(self.players), 2))
        self.positions_VP2[which], self.landmarks_VL2[which] = drawn
        self.speeds_VP2[which] = self.num_steps_V[which] = 0
        return self._table(which, *self._offsets(which))

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Apply each player's action: rest, left, right, down or up."""
        _, others_KPO2 = self._offsets(which)
        distances_KPO1 = np.linalg.norm(others_KPO2, axis=3, keepdims=True)
        depths_KPO1 = CONTACT_MARGIN * np.logaddexp(0, (DIAMETER - distances_KPO1) / CONTACT_MARGIN)
        contacts_KP2 = (CONTACT_FORCE * others_KPO2 / distances_KPO1 * depths_KPO1).sum(2)
        forces_KP2 = PUSHES[actions.astype(np.intp)] - contacts_KP2
        self.positions_VP2[which] += STEP_S * self.speeds_VP2[which]
        self.speeds_VP2[which] = (1 - DAMPING) * self.speeds_VP2[which] + STEP_S * forces_KP2
        self.num_steps_V[which] += 1
        landmarks_KPL2, others_KPO2 = self._offsets(which)
        uncovered_K1 = np.linalg.norm(landmarks_KPL2, axis=3).min(1).sum(1, keepdims=True)
        touches_KP = (np.linalg.norm(others_KPO2, axis=3) < DIAMETER).sum(2)
        table = self._table(which, landmarks_KPL2, others_KPO2)
        is_over_K = self.num_steps_V[which] >= self._max_steps
        return timed_outcome(table, -(uncovered_K1 + touches_KP) / 2, is_over_K)

    def _offsets(self, which: Indices) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the vectors from each player to the landmarks and to the other players."""
        positions_KP2 = self.positions_VP2[which]
        own_KP12 = positions_KP2[:, :, None]
        landmarks_KPL2 = self.landmarks_VL2[which][:, None] - own_KP12
        return landmarks_KPL2, positions_KP2[:, self._others_PO] - own_KP12

    def _table(
        self, which: Indices, landmarks_KPL2: NDArray[Any], others_KPO2: NDArray[Any]
    ) -> NDArray[np.float32]:
        own = (self.speeds_VP2[which][:, :, None], self.positions_VP2[which][:, :, None])
        messages_KPO2 = np.zeros_like(others_KPO2)  # as in MPE2, so that policies fit both
        pairs = np.concatenate([*own, landmarks_KPL2, others_KPO2, messages_KPO2], axis=2)
        return table_of(pairs.reshape(*pairs.shape[:2], -1), self.spaces)
