"""A score that would end a run is confirmed on fresh episodes first."""

from __future__ import annotations

import pytest
from torch import nn

import coterie
from coterie.errors import TrainingError
from coterie.tasks.collecting import score_model


class Lucky(coterie.PPO):
    """Its test episodes go better than others."""

    def score(self, model: nn.Module) -> dict[str, float]:
        return {"return": 480.0}

    def confirm(self, model: nn.Module) -> dict[str, float]:
        return {"return": 460.0}


@pytest.mark.parametrize(("limit", "found"), [(475, 460.0), (490, 480.0)])
def test_a_lucky_test_ends_no_run(limit: float, found: float) -> None:
    task = Lucky("CartPole-v1")
    assert score_model(task, nn.Identity(), {"return": limit, "steps": 9}) == {"return": found}


def test_a_score_that_never_comes_is_not_awaited() -> None:
    with pytest.raises(TrainingError, match="`until` names success"):
        score_model(Lucky("CartPole-v1"), nn.Identity(), {"success": 0.9, "minutes": 1})
