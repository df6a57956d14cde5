"""What data say of a model's input."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import Subset

import coterie
from coterie.tasks.datasets.data_signature import describe_data, find_transform


class Words:
    classes = ("good", "bad")

    def __init__(self):
        self.transform = lambda text: torch.tensor([len(text)])

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.transform("a" * index).float(), index % 2


def test_transforms_and_classes_inside_of_subsets():
    data = Subset(Words(), [0, 1, 2])
    task = coterie.Supervised("words", lambda: nn.Linear(1, 2), data, data)
    found = describe_data(task)
    assert (found.content, found.classes) == ("text", ("good", "bad"))
    assert found.inputs[0].shape == (1,)
    assert find_transform(task)("four") == 4


def test_named_inputs_of_any_length():
    rows = [{"input_ids": torch.ones(n, dtype=torch.long), "labels": 0} for n in (2, 3, 4)]

    def pad(found):
        ids = nn.utils.rnn.pad_sequence([row["input_ids"] for row in found], batch_first=True)
        return {"input_ids": ids, "labels": torch.tensor([row["labels"] for row in found])}

    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Embedding(9, 2)

        def forward(self, input_ids, labels=None):
            return self.layer(input_ids).mean(1)

    task = coterie.Supervised("named", Net, rows, rows, collate=pad)
    [found] = describe_data(task).inputs
    assert (found.name, found.datatype, found.shape) == ("input_ids", "INT64", (-1,))


def test_one_of_two_views():
    rows = torch.eye(6)
    found = describe_data(coterie.Contrastive("views", lambda: nn.Linear(6, 2), rows, rows))
    assert found.inputs[0].shape == (6,)
