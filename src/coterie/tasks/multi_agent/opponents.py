"""Earlier versions of the policies, as opponents in self-play.

Legend: V games, P players.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.tasks.multi_agent.policies import GamePolicies
from coterie.tasks.multi_agent.teams import Team


class PastOpponents:
    """A uniform sample of all versions so far (Bansal et al. 2018), who take some of the seats.

    Against its present self alone, a policy may go in circles and forget how to beat older ones.
    """

    def __init__(self, model: GamePolicies, seats_VP: NDArray[np.bool_], size: int) -> None:
        self.seats_VP = seats_VP
        self.versions: list[dict[str, Tensor]] = []
        self.num_seen = 0
        self._model, self._size = model, size
        self._opponent = copy.deepcopy(model).requires_grad_(False)

    def draw(self) -> GamePolicies:
        """Offer the present version to the sample; any one of it."""
        self.num_seen += 1
        is_full = len(self.versions) >= self._size
        at = int(torch.randint(self.num_seen, ())) if is_full else len(self.versions)
        if at < self._size:
            weights = self._model.state_dict()
            self.versions[at : at + 1] = [{k: v.to("cpu", copy=True) for k, v in weights.items()}]
        self._opponent.load_state_dict(self.versions[int(torch.randint(len(self.versions), ()))])
        return self._opponent


def alternating_seats(sides: Sequence[Team], num_games: int) -> NDArray[np.bool_]:
    """The players of one side in each game, the sides in turn.

    >>> alternating_seats([[0], [1, 2]], 3).astype(int).tolist()
    [[1, 0, 0], [0, 1, 1], [1, 0, 0]]
    """
    seats_VP = np.zeros((num_games, sum(map(len, sides))), dtype=bool)
    for first, side in enumerate(sides):
        seats_VP[first :: len(sides), side] = True
    return seats_VP
