"""Twenty losses for tests that compare a distributed script with the plain one.

Each takes the outputs of `make_model`, the targets of `make_samples`, and the number of the step.
All are finite on any batch of two or more samples. This module imports only PyTorch.
"""

import functools

import torch
import torch.nn.functional as F
from torch import nn

NUM_INPUTS, NUM_OUTPUTS = 6, 4


def make_samples(num):
    """Return inputs and targets. Every sample has a target above 0.5."""
    generator = torch.Generator().manual_seed(0)
    x, y = (torch.randn(num, size, generator=generator) for size in (NUM_INPUTS, NUM_OUTPUTS))
    y[:, 1] = y[:, 1].abs() + 0.6
    return x, y


def make_model():
    model = nn.Sequential(nn.Linear(NUM_INPUTS, 5), nn.Tanh(), nn.Linear(5, NUM_OUTPUTS))
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.5, generator=generator)
    return model


def summed(out, y, step):
    return F.mse_loss(out, y, reduction="sum")


def tags(y):
    """Treat each sample as two tokens, of which the second may be padding."""
    return torch.where(y[:, 1:3] > 0.3, (y[:, ::3] > 0).long(), -100)


def classes(y):
    return y.argmax(1)


def labelled(make_labels, loss):
    """Return a loss that derives its labels from the targets, unless `with_labels` does that."""

    def on_targets(out, y, step):
        return loss(out, make_labels(y))

    on_targets.parts = make_labels, loss
    return on_targets


def with_labels(name, y):
    """Return a loss and its targets for a dataset that holds finished labels, as most do."""
    if not hasattr(LOSSES[name], "parts"):
        return LOSSES[name], y
    make_labels, loss = LOSSES[name].parts
    return lambda out, labels, step: loss(out, labels), make_labels(y)


padded = labelled(tags, lambda out, labels: F.cross_entropy(out.reshape(-1, 2), labels.flatten()))


def class_weights(out, labels):
    return F.cross_entropy(out, labels, out.new_tensor([1.0, 0.2, 5.0, 2.0]))


def dice(out, y, step):
    return 1 - 2 * (out.sigmoid() * (y > 0)).sum() / (out.sigmoid().sum() + (y > 0).sum())


def changing(out, y, step):
    """Begin as a standard loss, and turn into a masked mean."""
    return F.mse_loss(out, y) if step < 3 else F.mse_loss(out[y > 0.5], y[y > 0.5])


def compiled(loss):
    get = functools.cache(lambda: torch.compile(loss, backend="aot_eager", dynamic=True))
    return lambda out, y, step: get()(out, y, None)


LOSSES = {
    "mse": lambda out, y, step: F.mse_loss(out, y),
    "cross-entropy": labelled(classes, F.cross_entropy),
    "binary": labelled(torch.sigmoid, F.binary_cross_entropy_with_logits),
    "sum": summed,
    "padded": padded,
    "class-weights": labelled(classes, class_weights),
    "smoothed": lambda out, y, step: F.cross_entropy(out, y.argmax(1), label_smoothing=0.1),
    "sum-by-length": lambda out, y, step: summed(out, y, step) / len(out),
    "mean-and-sum": lambda out, y, step: F.l1_loss(out, y) + 0.1 * out.square().sum(),
    "padded-and-penalty": lambda out, y, step: padded(out, y, step) + 0.1 * out.square().mean(),
    "masked-mean": lambda out, y, step: ((out - y).square() * (y > 0.5)).sum() / (y > 0.5).sum(),
    "indexed": lambda out, y, step: F.mse_loss(out[y > 0.5], y[y > 0.5]),
    "root": lambda out, y, step: F.mse_loss(out, y).sqrt(),
    "dice": dice,
    "similarities": lambda out, y, step: F.cross_entropy(out @ y.T, torch.arange(len(out))),
    "batch-norm": lambda out, y, step: F.mse_loss(F.batch_norm(out, None, None, training=True), y),
    "centred-targets": lambda out, y, step: F.mse_loss(out, y - y.mean(0)),
    "compiled-sum": compiled(summed),
    "compiled-padded": compiled(padded),
    "changing": changing,
}
