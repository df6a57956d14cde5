"""Adam's local steps are lengthened only where a batch touches few of the weights."""

import pytest
import torch
from torch import nn

from coterie.training.rare_features import RARE_MARGIN, RareFeatures


def momenta(num_agents, kind=torch.optim.Adam, **options):
    """Return the momentum of a rare, a dense and an untouched matrix after a gradient of ones."""
    rare, dense, untouched = (nn.Parameter(torch.zeros(10, 2)) for _ in range(3))
    optimizer = kind([rare, dense, untouched], **options)
    rare.grad, dense.grad, untouched.grad = torch.zeros(3, 10, 2)
    rare.grad[0] = dense.grad[:5] = 1.0
    optimizer.step()
    RareFeatures().lengthen_step(optimizer, num_agents)
    key = "momentum_buffer" if kind is torch.optim.SGD else "exp_avg"
    return [optimizer.state[each][key][0, 0].item() for each in (rare, dense, untouched)]


@pytest.mark.parametrize("sign", [1, -1])
def test_only_a_mostly_untouched_matrix_gains(sign):
    expected = [sign * 0.1 * (1 + RARE_MARGIN / 2), sign * 0.1, 0.0]
    assert momenta(2, maximize=sign < 0) == pytest.approx(expected)


def test_one_agent_and_sgd_are_unchanged():
    assert momenta(1) == pytest.approx([0.1, 0.1, 0.0])
    assert momenta(8, torch.optim.SGD, momentum=0.9) == [1.0, 1.0, 0.0]
