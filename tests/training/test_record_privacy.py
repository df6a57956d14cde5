from fractions import Fraction

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.privacy import Privacy
from coterie.errors import JobError
from coterie.sync.privacy.ledger import BudgetSpent
from coterie.sync.privacy.mechanism import GRID
from coterie.tasks.supervised import Supervised
from coterie.training import record_gradients, record_privacy
from coterie.training.record_privacy import RecordPrivacy
from tests.support.refusals import refusal

PRIVACY = Privacy(epsilon=2, unit="record", clip=0.5, noise=4)  # four steps on all records


class Remembering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("last", torch.zeros(4))

    def forward(self, x):
        self.last = x[0].detach()
        return x


def task_with(layer, loss=F.cross_entropy, width=4):
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(12, 3), torch.arange(12) % 2)
    model = nn.Sequential(nn.Linear(3, width), layer, nn.Linear(width, 2))
    return Supervised("t", model, data, data, loss)


def flat_gradient(model):
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def test_each_record_is_clipped_by_itself(monkeypatch):
    monkeypatch.setattr("coterie.sync.privacy.mechanism.secret_normal", lambda size: 0.0)
    weights = torch.tensor([0.1, 3.0])
    task = task_with(nn.Tanh(), nn.CrossEntropyLoss(weights))
    model, expected = task.build(), 0
    for x, y in task.train:
        model.zero_grad()
        F.cross_entropy(model(x[None]), y[None], weights, reduction="sum").backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        expected += flat_gradient(model) / 12
    private = RecordPrivacy(PRIVACY, task, 32, 4)
    for _ in range(2):
        list(private.gradients(model, 2))
        torch.testing.assert_close(flat_gradient(model), expected)


def clipped_sum(monkeypatch, task, drawn=range(12)):
    """Return the sum to which the noise is added, in points of the grid."""
    sums = []
    monkeypatch.setattr(record_privacy, "poisson_sample", lambda size, rate: list(drawn))
    monkeypatch.setattr(record_privacy, "noisy_sum", lambda sum_N, *_: sums.append(sum_N) or sum_N)
    list(RecordPrivacy(PRIVACY, task, 12, 1).gradients(task.build(), 1))
    return torch.from_numpy(sums[0])


@pytest.mark.parametrize("block", [1, 100, 10_000])
@pytest.mark.parametrize("scale", [0, 1, 1e12, 1e30, torch.inf, torch.nan])
def test_factors_give_the_sum_of_the_loop(monkeypatch, scale, block):
    monkeypatch.setattr(record_privacy, "_BLOCK", block)
    task = task_with(nn.PReLU(), lambda outputs, labels: outputs.square().mean())
    task.train.tensors[0][5] *= scale
    factored = clipped_sum(monkeypatch, task)
    monkeypatch.setattr(record_gradients, "has_gradient_hooks", lambda parameter: True)
    assert (factored - clipped_sum(monkeypatch, task)).norm() < 1e-5 * GRID


def test_rounding_does_not_let_a_record_exceed_the_clip_norm(monkeypatch):
    task = task_with(nn.Tanh(), lambda *pair: 100 * F.cross_entropy(*pair))
    whole = clipped_sum(monkeypatch, task).tolist()
    for row in task.train.tensors[0]:
        row.fill_(torch.nan)
        rest = clipped_sum(monkeypatch, task).tolist()
        square = sum((Fraction(a) - Fraction(b)) ** 2 for a, b in zip(whole, rest, strict=True))
        assert (GRID - 1) ** 2 < square <= GRID**2
        whole = rest


def test_the_clipped_sum_is_that_of_opacus():
    from benchmarks.federated.privacy import clipped_sum_difference, mlp_task

    assert clipped_sum_difference(mlp_task(8, 16, 20)) < 1e-5


def test_an_empty_batch_gets_the_full_noise(monkeypatch):
    monkeypatch.setattr(record_privacy, "poisson_sample", lambda size, rate: [])
    task = task_with(nn.Dropout(), width=4000)
    model, private = task.build(), RecordPrivacy(PRIVACY, task, 4, 1)
    list(private.gradients(model, 1))
    assert flat_gradient(model).std().item() == pytest.approx(4 * 0.5 / 4, rel=0.04)


def test_steps_are_charged_before_the_first_and_remembered(tmp_path):
    task = task_with(nn.Tanh())
    next(RecordPrivacy(PRIVACY, task, 12, 4, tmp_path / "l").gradients(task.build(), 3))
    with pytest.raises(BudgetSpent):
        next(RecordPrivacy(PRIVACY, task, 12, 4, tmp_path / "l").gradients(task.build(), 2))


def test_neither_a_buffer_nor_a_broken_record_shows():
    task = task_with(Remembering())
    task.train.tensors[0][5] = torch.nan
    model = task.build()
    list(RecordPrivacy(PRIVACY, task, 12, 1).gradients(model, 1))
    assert flat_gradient(model).isfinite().all()
    assert not model[1].last.any()


@pytest.mark.parametrize(
    ("layer", "reason"),
    [
        (nn.BatchNorm1d(4), refusal("epsilon/batch-norm") + ".*BatchNorm1d '1'"),
        (nn.Embedding(4, 4, max_norm=1), refusal("epsilon/max_norm")),
    ],
)
def test_layers_that_learn_without_gradients_are_refused(layer, reason):
    task = task_with(layer)
    with pytest.raises(JobError, match=reason):
        next(RecordPrivacy(PRIVACY, task, 4, 1).gradients(task.build(), 1))
