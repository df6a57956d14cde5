"""One record moves the noiseless sum by one clipping norm if it is left out, two if replaced."""

import random

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.privacy import Privacy
from coterie.tasks.supervised import Supervised
from coterie.training import record_privacy
from coterie.training.record_privacy import RecordPrivacy

pytestmark = pytest.mark.slow

NUM_RECORDS, CLIP = 24, 0.5
PRIVACY = Privacy(epsilon=2, unit="record", clip=CLIP, noise=4)
WEIGHTS = torch.tensor([1.0, 100.0])
LARGEST = torch.ones(())


class Net(nn.Module):
    """A small network whose hidden values pass through a function of (network, values)."""

    def __init__(self, change):
        super().__init__()
        self.first, self.last, self.change = nn.Linear(3, 4), nn.Linear(4, 2), change
        self.register_buffer("largest", torch.ones(()))
        self.frozen = nn.Parameter(torch.ones(()), requires_grad=False)
        self.scale, self.history = 1.0, []

    def forward(self, rows):
        return self.last(self.change(self, self.first(rows)))


def mixes_rows(net, hidden):
    return hidden - hidden.mean(0) / 2


def mixes_unusual_rows(net, hidden):
    return hidden + hidden[hidden.norm(dim=1) > 20].sum(0)


def uses_a_weight_outside_its_layer(net, hidden):
    return hidden * net.last.weight[0]


def keeps_a_buffer(net, hidden):
    net.largest.copy_(torch.maximum(net.largest, hidden.detach().abs().max()))
    return hidden / net.largest.clone()


def keeps_an_attribute(net, hidden):
    net.scale = max(net.scale, hidden.abs().max().item())
    return hidden / net.scale


def keeps_a_list(net, hidden):
    net.history.append(hidden.detach().mean(0))
    return hidden + sum(net.history)


def keeps_a_global(net, hidden):
    global LARGEST
    LARGEST = torch.maximum(LARGEST, hidden.detach().abs().max())
    return hidden / LARGEST


def writes_parameters(net, hidden):
    net.frozen.data = torch.maximum(net.frozen, hidden.detach().abs().max())
    net.last.bias.data[0] += hidden.detach().mean()
    return hidden / net.frozen


def weighted_loss(logits, labels):
    return F.cross_entropy(logits, labels, weight=WEIGHTS)


def weighted_by_hand(logits, labels):
    losses = F.cross_entropy(logits, labels, reduction="none")
    return (losses * WEIGHTS[labels]).sum() / WEIGHTS[labels].sum()


def flips_with_a_rare_label(logits, labels):
    return F.cross_entropy(logits, labels) * (1 - 2 * labels.max())


class RememberingLoss:
    def __init__(self):
        self.sign = 1

    def __call__(self, logits, labels):
        self.sign *= 1 - 2 * int(labels.max())
        return self.sign * F.cross_entropy(logits, labels)


def scales_the_batch(samples):
    rows, labels = torch.utils.data.default_collate(samples)
    return rows / rows.abs().max(), labels


def remembering_collator():
    largest = 1.0

    def collate(samples):
        nonlocal largest
        rows, labels = torch.utils.data.default_collate(samples)
        largest = max(largest, rows.abs().max().item())
        return rows / largest, labels

    return collate


MODELS = [
    mixes_rows,
    mixes_unusual_rows,
    uses_a_weight_outside_its_layer,
    keeps_a_buffer,
    keeps_an_attribute,
    keeps_a_list,
    keeps_a_global,
    writes_parameters,
]
TASKS = {
    **{change.__name__: lambda change=change: {"change": change} for change in MODELS},
    "weighted_module": lambda: {"loss": nn.CrossEntropyLoss(WEIGHTS)},
    "weighted_loss": lambda: {"loss": weighted_loss},
    "weighted_by_hand": lambda: {"loss": weighted_by_hand},
    "flips_with_a_rare_label": lambda: {"loss": flips_with_a_rare_label},
    "remembering_loss": lambda: {"loss": RememberingLoss()},
    "scales_the_batch": lambda: {"collate": scales_the_batch},
    "remembering_collator": lambda: {"collate": remembering_collator()},
}


def released_sum(monkeypatch, records, drawn, change=lambda net, hidden: hidden, **options):
    monkeypatch.setattr("coterie.sync.privacy.mechanism.secret_normal", lambda size: 0.0)
    monkeypatch.setattr(record_privacy, "poisson_sample", lambda size, rate: drawn)
    monkeypatch.setitem(globals(), "LARGEST", torch.ones(()))
    torch.manual_seed(0)
    model = Net(change)
    before = {name: values.clone() for name, values in model.state_dict().items()}
    rows = TensorDataset(*torch.utils.data.default_collate(records))
    task = Supervised("neighbours", model, rows, rows, **options)
    list(RecordPrivacy(PRIVACY, task, NUM_RECORDS, 1).gradients(model, 1))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.requires_grad])
    return gradient * NUM_RECORDS / CLIP


@pytest.mark.parametrize("name", TASKS)
def test_sensitivity_on_neighbouring_datasets(monkeypatch, name):
    generator, draw = torch.Generator().manual_seed(0), random.Random(0)
    rows = torch.randn(NUM_RECORDS, 3, generator=generator) + 1
    records = [(row, torch.tensor(0)) for row in rows]
    everyone = list(range(NUM_RECORDS))
    original = released_sum(monkeypatch, records, everyone, **TASKS[name]())
    assert original.norm() > 4  # so a change of all gradients would exceed the bound
    for scale in (1.0, -100.0, float("inf"), float("nan")):
        index = draw.choice([1, 2, 4, 5])
        neighbour = [
            *records[:index],
            (rows[index] * scale, torch.tensor(1)),
            *records[index + 1 :],
        ]
        others = [each for each in everyone if each != index]
        replaced = released_sum(monkeypatch, neighbour, everyone, **TASKS[name]())
        left_out = released_sum(monkeypatch, neighbour, others, **TASKS[name]())
        assert (replaced - original).norm() <= 2 + 1e-4
        assert (replaced - left_out).norm() <= 1 + 1e-4
