"""The sample of earlier versions."""

from __future__ import annotations

import numpy as np
import torch

from coterie.tasks.multi_agent.algorithms import PastOpponents


def test_a_few_versions_are_kept_from_all_of_the_run():
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    opponents = PastOpponents(model, np.ones((1, 1), dtype=bool), size=20)
    for version in range(200):
        model.bias.data.fill_(version)
        opponents.draw()
    assert len(opponents.versions) == 20
    assert {int(each["bias"]) // 50 for each in opponents.versions} == {0, 1, 2, 3}
