"""A network that the agents do not share stops a script with rollouts."""

import pytest
import torch
from torch import nn

from coterie.errors import JobError
from tests.support.script_threads import group, run_agents, steps


def test_a_network_that_was_not_passed_to_rollouts_is_refused():
    def train(me):
        model = nn.Linear(1, 1)
        critic = torch.optim.SGD(nn.Linear(1, 1).parameters())
        with me.running():
            for _ in me.rollouts(model, torch.optim.SGD(model.parameters()), 2, 8):
                critic.step()

    orders = [group(1, "a")]
    local = {"strategy": "chain(Every(1), Reduce(), Outer(1.0))", "grid": 0}
    for number in range(2):
        offered, block = steps(1, number, number + 1, {"a": 8}, per_epoch=1)
        orders += [offered, block.model_copy(update=local)]
    with pytest.raises(JobError, match="Put all networks into one"):
        run_agents(train, {"a": orders})
