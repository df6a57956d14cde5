"""Adam's local steps are lengthened only where a batch touches few of the weights."""

import pytest
import torch
from torch import nn

from coterie.training.rare_features import RARE_MARGIN, RareFeatures


def momenta(gain, kind=torch.optim.Adam, **options):
    """Return the momentum of a rare, a dense and an untouched matrix after a gradient of ones."""
    rare, dense, untouched = (nn.Parameter(torch.zeros(10, 2)) for _ in range(3))
    optimizer = kind([rare, dense, untouched], **options)
    rare.grad, dense.grad, untouched.grad = torch.zeros(3, 10, 2)
    rare.grad[0] = dense.grad[:5] = 1.0
    optimizer.step()
    RareFeatures().finish_step(optimizer, gain)
    key = "momentum_buffer" if kind is torch.optim.SGD else "exp_avg"
    return [optimizer.state[each][key][0, 0].item() for each in (rare, dense, untouched)]


@pytest.mark.parametrize("sign", [1, -1])
def test_only_a_mostly_untouched_matrix_gains(sign):
    expected = [sign * 0.1 * (1 + RARE_MARGIN / 10), sign * 0.1, 0.0]
    assert momenta(1.1, maximize=sign < 0) == pytest.approx(expected)


def test_steps_without_a_gain_and_sgd_are_unchanged():
    assert momenta(1) == pytest.approx([0.1, 0.1, 0.0])
    assert momenta(1.1, torch.optim.SGD, momentum=0.9) == [1.0, 1.0, 0.0]


@pytest.mark.parametrize(("width", "is_sparse"), [(1, True), (50, False)])
def test_a_model_is_sparse_if_adam_trains_little_but_rare_rows(width, is_sparse):
    model = nn.Sequential(nn.Embedding(100, 4), nn.Linear(4, width))
    model(torch.tensor([3, 7])).sum().backward()
    features = RareFeatures()
    features.finish_step(torch.optim.Adam(model.parameters()), 1.0)
    assert features.is_model_sparse == is_sparse
