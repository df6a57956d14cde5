"""The handwritten digits of scikit-learn, a real task that trains in seconds.

Images have the shape (1, 8, 8) and values from 0 to 1. Every function that returns data raises
JobError if scikit-learn is not installed.

Legend of shape suffixes: N samples, C classes.
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.installed import install_command
from coterie.errors import JobError
from coterie.tasks.multi_task.tables import Table

NUM_TRAIN = 1437  # of 1797; the other 360 are held out
NUM_CLASSES = 10


def model(width: int = 16) -> nn.Module:
    """Create a small convolutional classifier.

    Args:
        width: The number of channels of each convolution.

    Returns:
        A module from images to 10 logits.

    >>> model(width=4)(torch.zeros(2, 1, 8, 8)).shape
    torch.Size([2, 10])
    """
    return nn.Sequential(
        nn.Conv2d(1, width, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.Conv2d(width, width, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(width, width, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(width * 2 * 2, NUM_CLASSES),
    )


def trunk(width: int = 16) -> nn.Module:
    """Create the network of `model` without its last layer, for multi-task training.

    Args:
        width: The number of channels of each convolution.

    Returns:
        A module from images to `4 * width` features.

    >>> trunk(width=4)(torch.zeros(2, 1, 8, 8)).shape
    torch.Size([2, 16])
    """
    network = model(width)
    assert isinstance(network, nn.Sequential)
    return network[:-1]


def train_table() -> Table:
    """Load the training images with targets for three tasks.

    Returns:
        A table with the targets `digit`, `odd` (whether the digit is odd) and `ink` (the mean pixel
            value).

    >>> sorted(train_table().answers), len(train_table())
    (['digit', 'ink', 'odd'], 1437)
    """
    return _table(train_set())


def test_table() -> Table:
    """Load the test images with targets for three tasks.

    Returns:
        A table with the targets `digit`, `odd` and `ink`, as in `train_table`.

    >>> len(test_table())
    360
    """
    return _table(test_set())


def _table(images_and_digits: TensorDataset) -> Table:
    images, digits_N = images_and_digits.tensors
    ink_N1 = images.flatten(1).mean(1, keepdim=True)
    return Table(images, {"digit": digits_N, "odd": digits_N % 2, "ink": ink_N1})


def train_set() -> TensorDataset:
    """Load the training set, which is the same on every machine.

    Returns:
        1,437 pairs of an image and its digit.

    >>> len(train_set())
    1437
    """
    return _split()[0]


def test_set() -> TensorDataset:
    """Load the test set.

    Returns:
        360 pairs of an image and its digit.

    >>> image, digit = test_set()[0]
    >>> image.shape, int(digit) in range(10)
    (torch.Size([1, 8, 8]), True)
    """
    return _split()[1]


def few_labels(agent: int, per_class: int = 5) -> TensorDataset:
    """Select a small, class-balanced subset of the training set.

    Args:
        agent: The seed of the selection, so that each agent can get a different one.
        per_class: The number of images of each digit.

    Returns:
        Pairs of an image and its digit.

    >>> len(few_labels(agent=0)), len(few_labels(agent=1, per_class=2))
    (50, 20)
    """
    images, digits_N = train_set().tensors
    order_N = torch.from_numpy(np.random.RandomState(agent).permutation(len(digits_N)))
    chosen = [order_N[digits_N[order_N] == digit][:per_class] for digit in range(NUM_CLASSES)]
    return TensorDataset(images[torch.cat(chosen)], digits_N[torch.cat(chosen)])


def accuracy(predictions_NC: Tensor, targets_N: Tensor) -> float:
    """Compute the classification accuracy.

    Args:
        predictions_NC: A score for each sample and class.
        targets_N: The true class of each sample.

    Returns:
        The fraction of correct predictions.

    >>> accuracy(torch.tensor([[0.1, 0.9], [0.8, 0.2]]), torch.tensor([1, 1]))
    0.5
    """
    return (predictions_NC.argmax(dim=1) == targets_N).double().mean().item()


@functools.lru_cache(maxsize=1)
def _split() -> tuple[TensorDataset, TensorDataset]:
    try:
        from sklearn.datasets import load_digits
    except ImportError:
        raise JobError(
            f"The digits dataset needs scikit-learn. Install it with: {install_command('sklearn')}"
        ) from None
    digits = load_digits()
    # RandomState never changes its stream, so the split is equal in all versions of numpy.
    order_N = np.random.RandomState(0).permutation(len(digits.target))
    images = torch.from_numpy(digits.images[order_N]).float().div(16).unsqueeze(1)
    targets_N = torch.from_numpy(digits.target[order_N]).long()
    return (
        TensorDataset(images[:NUM_TRAIN], targets_N[:NUM_TRAIN]),
        TensorDataset(images[NUM_TRAIN:], targets_N[NUM_TRAIN:]),
    )
