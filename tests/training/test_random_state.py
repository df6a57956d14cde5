"""Every agent draws random numbers of its own, whichever generator it uses."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from coterie.rounds.agents.group.member import GroupMember
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.random_state import RandomState
from coterie.training.serialization import pack_state, unpack_state

DRAW: dict[str, Callable[[], float]] = {
    "torch": lambda: torch.rand(()).item(),
    "numpy": lambda: float(np.random.standard_normal()),
    "random": lambda: random.gauss(0, 1),
}
NAMES = ("a", "b", "a")


class Augmented:
    """Samples with noise; `drawn` notes it."""

    def __init__(self, draw: Callable[[], float]) -> None:
        self.draw, self.drawn = draw, list[float]()

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        self.drawn.append(self.draw())
        return torch.ones(2), torch.ones(1) * self.drawn[-1]


@pytest.mark.parametrize("draw", DRAW.values(), ids=DRAW)
def test_agents_augment_differently_and_repeatably(draw: Callable[[], float]) -> None:
    drawn, datasets = [], [Augmented(draw) for _ in NAMES]
    learners = []
    for name, data in zip(NAMES, datasets, strict=True):
        np.random.seed(0)
        random.seed(0)
        task = Supervised("t", lambda: nn.Linear(2, 1), data, data, loss=nn.MSELoss())
        learners.append(ModelLearner(LearnerSetup(task, torch.optim.SGD)))
        GroupMember(name, learners[-1])
        data.drawn.clear()
    for _ in range(2):
        for learner in learners:
            learner.step([0, 1, 2])
            learner.scratch_copy().step([0])
    drawn = [[*data.drawn[:3], *data.drawn[4:7]] for data in datasets]
    assert len({*drawn[0], *drawn[1]}) == 12
    assert drawn[0] == drawn[2]


@pytest.mark.parametrize("draw", DRAW.values(), ids=DRAW)
def test_a_stored_state_goes_on_where_it_was(draw: Callable[[], float]) -> None:
    state = RandomState("cpu")
    state.seed(0, "a")
    with state:
        draw()
    stored: Any = unpack_state(pack_state(state.state()))
    with state:
        expected = [draw() for _ in range(3)]
    state.restore(stored)
    with state:
        assert [draw() for _ in range(3)] == expected


@pytest.mark.parametrize("draw", DRAW.values(), ids=DRAW)
def test_the_process_goes_on_drawing_its_own_numbers(draw: Callable[[], float]) -> None:
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(7)  # type: ignore[operator]
    expected = [draw() for _ in range(4)]
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(7)  # type: ignore[operator]
    drawn = [draw()]
    state = RandomState("cpu")
    state.seed(0, "a")
    with state:
        draw()
    state.release()
    assert [*drawn, *(draw() for _ in range(3))] == expected
