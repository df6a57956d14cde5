"""A `collate` or `predict` changes an input only if its result could be taken for the raw one."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import default_collate

from coterie.tasks.datasets.changed_inputs import find_changing_step
from coterie.tasks.supervised import Supervised

PAIRS = [(np.array([[0.1, 2.0], [3.0, n]]), n) for n in range(4)]
ROWS = [{"ids": [5, 6, n], "index": n, "labels": 1} for n in range(4)]


def then(change):
    def collate(samples):
        inputs, targets = default_collate(samples)
        return change(inputs), targets

    return collate


def by_name(change):
    def collate(rows):
        ids = torch.tensor([row["ids"] for row in rows])
        return {"ids": change(ids), "mask": torch.ones_like(ids), "labels": ids[:, 0]}

    return collate


def in_place(samples):
    samples[0][0][:] *= 2
    return default_collate(samples)


@pytest.mark.parametrize(
    ("samples", "options", "step"),
    [
        (PAIRS, {}, None),
        (PAIRS, {"collate": then(lambda x: x.flatten(1).bfloat16())}, ""),
        (PAIRS, {"collate": then(lambda x: F.pad(x, (0, 3)))}, ""),
        (PAIRS, {"collate": then(lambda x: x / 255)}, "collate"),
        (PAIRS, {"collate": then(lambda x: x.mT)}, "collate"),
        (PAIRS, {"collate": then(lambda x: x - x.mean(0))}, "collate"),
        (PAIRS, {"collate": in_place}, "collate"),
        (PAIRS, {"predict": lambda model, b: (model(b[0], torch.ones(4))[0], b[1])}, ""),
        (PAIRS, {"predict": lambda model, b: (model(x=b[0].log()), b[1])}, "predict"),
        (ROWS, {"collate": by_name(lambda ids: ids)}, ""),
        (ROWS, {"collate": by_name(lambda ids: ids + 1)}, "collate"),
    ],
)
def test_changes_are_measured(samples, options, step):
    task = Supervised("t", torch.nn.Identity(), samples, samples, **options)
    assert find_changing_step(task) == step
    assert PAIRS[0][0][0, 1] == 2


def test_the_collate_of_an_unsupervised_task_is_measured():
    from coterie import Autoencoder

    rows = torch.rand(8, 4)
    task = Autoencoder("t", torch.nn.Linear(4, 4), rows, rows, collate=lambda s: 2 * torch.stack(s))
    assert find_changing_step(task) == "collate"
