"""The weighted mean of two agents' gradients equals the gradient of the whole batch."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.autograd.graph import save_on_cpu, saved_tensors_hooks
from torch.utils.data import DataLoader, TensorDataset

from coterie.errors import TrainingError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.losses.summed_loss import (
    LoaderSizes,
    SummedLosses,
)

SIZES = LoaderSizes(batch_size=20, num_train=1000)
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(20, 6, generator=GENERATOR).double()
Y = torch.arange(20) % 3


def soft(y):
    return F.one_hot(y, 3).double() * 0.7 + 0.1


def penalty(model):
    return sum(p.square().sum() for p in model.parameters())


SUMS = {
    "cross-entropy": lambda m, x, y: F.cross_entropy(m(x), y, reduction="sum"),
    "smoothed": lambda m, x, y: F.cross_entropy(m(x), y, reduction="sum", label_smoothing=0.1),
    "soft labels": lambda m, x, y: F.cross_entropy(m(x), soft(y), reduction="sum"),
    "mse": lambda m, x, y: F.mse_loss(m(x), soft(y), reduction="sum"),
    "l1": lambda m, x, y: F.l1_loss(m(x), soft(y), reduction="sum"),
    "huber": lambda m, x, y: F.huber_loss(m(x), soft(y), reduction="sum"),
    "unreduced": lambda m, x, y: F.cross_entropy(m(x), y, reduction="none").sum(),
    "masked": lambda m, x, y: F.cross_entropy(m(x), y, reduction="none")[y > 0].sum(),
    "flattened": lambda m, x, y: m(x).flatten().square().sum(),
    "mean of features": lambda m, x, y: m(x).square().mean(1).sum(),
    "sum, then mean of features": lambda m, x, y: m(x).square().sum(0).mean(),
    "vae": lambda m, x, y: (
        F.binary_cross_entropy(m(x).sigmoid(), soft(y), reduction="sum")
        - 0.5 * torch.sum(1 + m(x) - m(x).pow(2) - m(x).exp())
    ),
    "with a penalty": lambda m, x, y: m(x).square().sum() + 0.01 * penalty(m),
    "with a mean": lambda m, x, y: m(x).square().sum() + F.cross_entropy(m(x), y),
    "stacked terms": lambda m, x, y: torch.stack([m(x).square().sum(), m(x).mean()]).sum(),
    "stacked samples": lambda m, x, y: torch.stack([m(row).square().mean() for row in x]).sum(),
    "by the batch size": lambda m, x, y: m(x).square().sum() / 20,
    "by the dataset": lambda m, x, y: m(x).square().sum() / 1000,
    "by scales of columns": lambda m, x, y: (m(x) / torch.tensor([0.5, 1.5, 2.0])).sum(),
    "logistic regression": lambda m, x, y: (m[0].bias * F.pad(x, (0, 1))).sum(1).sigmoid().sum(),
    "elementwise model": lambda m, x, y: (m[2].bias * x[:, :3] - 1).square().sum(),
}
MEANS = {
    "cross-entropy": lambda m, x, y: F.cross_entropy(m(x), y),
    "smoothed": lambda m, x, y: F.cross_entropy(m(x), y, label_smoothing=0.1),
    "soft labels": lambda m, x, y: F.cross_entropy(m(x), soft(y)),
    "batchmean": lambda m, x, y: F.kl_div(m(x).log_softmax(1), soft(y), reduction="batchmean"),
    "divided": lambda m, x, y: m(x).square().sum() / len(x),
    "halved": lambda m, x, y: m(x).square().sum() / (2 * len(x)),
    "multiplied": lambda m, x, y: 1 / (2 * len(x)) * m(x).square().sum(),
    "weighted and multiplied": lambda m, x, y: 0.4 / len(x) * m(x).square().sum(),
    "divided first": lambda m, x, y: (m(x).square() / len(x)).sum(),
    "by all values": lambda m, x, y: m(x).square().sum() / (3 * len(x)),
    "normalised weights": lambda m, x, y: (m(x)[:, 0] * (torch.ones(len(x)) / len(x))).sum(),
    "sum of features": lambda m, x, y: m(x).square().sum(1).mean(),
    "mean, then sum of features": lambda m, x, y: m(x).square().mean(0).sum(),
    "scaled to the dataset": lambda m, x, y: 1000 / len(x) * m(x).square().sum(),
    "with a penalty": lambda m, x, y: F.cross_entropy(m(x), y) + 0.01 * penalty(m),
    "with norms": lambda m, x, y: m(x).mean() + sum(p.norm() for p in m.parameters()),
    "orthogonality": lambda m, x, y: m(x).mean() + (m[0].weight @ m[0].weight.T - 1).square().sum(),
    "stacked samples": lambda m, x, y: torch.stack([m(row).square().sum() for row in x]).mean(),
    "gates": lambda m, x, y: m(x).mean() + m[0].bias.sigmoid().sum(),
    "weight variances": lambda m, x, y: m(x).mean() + F.softplus(m[0].weight).log1p().sum(),
    "mixing entropy": lambda m, x, y: m(x).mean() + m[0].bias.log_softmax(0).sum(),
    "by a count per column": lambda m, x, y: (m(x).sum(0) / torch.full((3,), len(x))).mean(),
    "by counts first": lambda m, x, y: (m(x) / torch.full((3,), len(x))).sum(),
}


def gradient(loss_of, rows=slice(None), summed=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, 3)).double()
    num = len(X[rows])
    loss = loss_of(model, X[rows], Y[rows])
    with (summed or SummedLosses("mean")).scaled(loss, num, 20 / num):
        loss.backward()
    parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]
    return torch.cat([part.flatten() for part in parts]) * num / 20


def combined(loss_of, cut=7, reduction="auto"):
    return sum(
        gradient(loss_of, rows, SummedLosses(reduction, SIZES))
        for rows in (slice(cut), slice(cut, None))
    )


@pytest.mark.slow
@pytest.mark.parametrize("cut", [7, 5, 9])
@pytest.mark.parametrize("name", SUMS)
def test_sums_are_added(name, cut):
    found = combined(SUMS[name], cut)
    torch.testing.assert_close(found, gradient(SUMS[name]))


@pytest.mark.slow
@pytest.mark.parametrize("cut", [7, 3, 9])
@pytest.mark.parametrize("name", MEANS)
def test_means_are_averaged(name, cut):
    found = combined(MEANS[name], cut)
    torch.testing.assert_close(found, gradient(MEANS[name]), atol=1e-5, rtol=1e-5)


def test_a_divisor_of_unknown_origin_counts_as_a_mean():
    def by_tokens(model, x, y):
        return model(x).square().sum() / (len(x) + 4)

    found = combined(by_tokens)
    torch.testing.assert_close(found, combined(by_tokens, reduction="mean"))


def test_sums_that_are_divided_by_the_labels_of_each_column_count_as_means():
    def masked(model, x, y):
        mask = F.one_hot(y, 3)
        return ((model(x) * mask).sum(0) / mask.sum(0)).mean()

    found = combined(masked)
    torch.testing.assert_close(found, combined(masked, reduction="mean"))


def test_alone_the_uneven_batches_of_a_summed_loss_are_not_reweighted():
    model = nn.Linear(6, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    loader = DataLoader(TensorDataset(X), batch_size=16)
    model, optimizer, loader = SingleAgent().prepare(model, optimizer, loader, accumulate=2)
    for (x,) in loader:
        model(x).sum().backward()
        optimizer.step()
    torch.testing.assert_close(model.weight[0], -X.sum(0))


def offloaded_once():
    """Offload activations to a store that returns each of them once, as Unsloth does."""
    return saved_tensors_hooks(lambda each: [each.detach()], list.pop)


def count_of(x):
    return torch.tensor(float(len(x)))


SCALED_BY_TENSORS = {
    "inverse count": lambda out: out.sum() * (1 / count_of(out)),
    "count": lambda out: out.sum() / count_of(out),
    "normalised weights": lambda out: (out[:, 0] * (torch.ones(len(out)) / len(out))).sum(),
    "weighted sum": lambda out: out.sum() * torch.tensor(0.5),
    "halved sum": lambda out: out.sum() / torch.tensor(2.0),
}


def weights_after_step(loss_of, accumulate, offloading, me=None):
    """Train on batches of 14 and 6 samples, or in plain Python on all 20 without `accumulate`."""
    model = nn.Linear(6, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    loader = DataLoader(TensorDataset(X), batch_size=14 if accumulate else 20)
    if accumulate:
        me = me or SingleAgent()
        model, optimizer, loader = me.prepare(model, optimizer, loader, accumulate=accumulate)
    for (x,) in loader:
        with offloading():
            loss = loss_of(model(x))
        loss.backward()
        optimizer.step()
    return model.weight.detach()


@pytest.mark.parametrize("name", SCALED_BY_TENSORS)
def test_a_factor_that_pytorch_has_offloaded_is_read(name):
    loss_of = SCALED_BY_TENSORS[name]
    divisor = 1 if name.endswith("sum") else 2  # Scripts divide a mean by `accumulate`.
    found = weights_after_step(lambda out: loss_of(out) / divisor, 2, save_on_cpu)
    torch.testing.assert_close(found, weights_after_step(loss_of, None, save_on_cpu))


@pytest.mark.parametrize("name", SCALED_BY_TENSORS)
def test_an_unreadable_factor_of_a_sum_is_not_guessed(name):
    with pytest.raises(TrainingError, match=r"saved-tensor hook.*loss_reduction=mean\|sum"):
        weights_after_step(SCALED_BY_TENSORS[name], 2, offloaded_once)


def test_a_stated_weight_shows_that_a_loss_is_a_mean():
    me = SingleAgent()

    def weighed(out):
        me.weigh(len(out))
        return SCALED_BY_TENSORS["inverse count"](out) / 2

    expected = weights_after_step(torch.mean, None, offloaded_once)
    torch.testing.assert_close(weights_after_step(weighed, 2, offloaded_once, me), expected)


@pytest.mark.parametrize(
    "loss_of",
    [
        lambda out: out.mean() * torch.tensor(0.5),
        lambda out: out.sum() * (1 / count_of(out)).item(),
        lambda out: (out * torch.full_like(out, 0.5)).sum() / len(out),
    ],
)
def test_an_unreadable_factor_does_not_matter_for_a_known_mean(loss_of):
    found = weights_after_step(lambda out: loss_of(out) / 2, 2, offloaded_once)
    torch.testing.assert_close(found, weights_after_step(loss_of, None, offloaded_once))
