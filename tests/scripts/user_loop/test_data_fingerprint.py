"""Agents notice different training data, and accept what differs only by augmentation."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from coterie.scripts.user_loop.batches.data_fingerprint import take_fingerprint

IMAGES = torch.randn(200, 3, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(200) % 7
PAIRS = TensorDataset(IMAGES, LABELS)
ORDER = np.random.default_rng(0).permutation(200)


class Augmented:
    def __init__(self, draw, images=IMAGES, labels=LABELS):
        self.draw, self.images, self.labels = draw, images, labels

    def __len__(self):
        return 200

    def __getitem__(self, index):
        return {"image": self.images[index] + self.draw(), "label": int(self.labels[index])}


def difference(one, other):
    return take_fingerprint(one).difference(take_fingerprint(other))


def own_noise(seed):
    return random.Random(seed).random


@pytest.mark.parametrize(
    ("one", "other", "words"),
    [
        (Subset(PAIRS, [*range(99), 100]), Subset(PAIRS, range(100)), "different indices"),
        (ConcatDataset([Subset(PAIRS, [1])]), ConcatDataset([Subset(PAIRS, [2])]), "indices"),
        (PAIRS, TensorDataset(IMAGES[ORDER], LABELS[ORDER]), "sample[0] differs in 16 of 16"),
        (PAIRS, TensorDataset(IMAGES, (LABELS + 1) % 7), "sample[1] differs"),
        ([("good", 1), ("bad", 0)], [("fine", 1), ("poor", 0)], "sample[0] differs"),
        ([{"ids": [1, 2]}], [{"ids": [2, 1]}], "sample['ids'] differs"),
        (Augmented(own_noise(1)), Augmented(own_noise(2), labels=LABELS[ORDER]), "['label']"),
    ],
)
def test_other_data_is_noticed(one, other, words):
    assert words in difference(one, other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (Augmented(lambda: torch.rand(1) + np.random.rand()),) * 2,
        (Augmented(own_noise(1)), Augmented(own_noise(2))),
        (PAIRS, TensorDataset(IMAGES * (1 + 1e-6), LABELS)),
        ([(float("nan"), object())], [(float("nan"), object())]),
    ],
)
def test_augmentation_and_rounding_are_accepted(one, other):
    assert difference(one, other) == ""


def test_a_file_may_lie_in_another_folder(tmp_path):
    paths = [tmp_path / folder / "cat.png" for folder in "ab"]
    for path in paths:
        path.parent.mkdir()
        path.touch()
    assert difference([(str(paths[0]), 1)], [(str(paths[1]), 1)]) == ""


def test_taking_a_fingerprint_draws_no_global_random_numbers():
    state = torch.get_rng_state()
    take_fingerprint(Augmented(lambda: torch.rand(1)))
    assert torch.equal(torch.get_rng_state(), state)
