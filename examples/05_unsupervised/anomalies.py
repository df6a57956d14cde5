"""Detect anomalies: an autoencoder that never saw a zero finds zeros among other digits.

python examples/05_unsupervised/anomalies.py
"""

from __future__ import annotations

import functools
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor, nn

import coterie
from coterie.tasks import digits


def network() -> nn.Module:
    """Build an autoencoder with a bottleneck of eight values."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(64, 32),
        nn.ReLU(),
        nn.Linear(32, 8),
        nn.Linear(8, 32),
        nn.ReLU(),
        nn.Linear(32, 64),
        nn.Unflatten(1, (1, 8, 8)),
    )


def normal() -> Tensor:
    """Return the training images of all digits except zero."""
    images, labels = digits.train_set().tensors
    return images[labels != 0]


def normal_held_out() -> Tensor:
    """Return the test images of all digits except zero."""
    images, labels = digits.test_set().tensors
    return images[labels != 0]


def zeros() -> Tensor:
    """Return the test images of zeros, which are the anomalies."""
    images, labels = digits.test_set().tensors
    return images[labels == 0]


def main() -> None:
    task = coterie.Autoencoder("anomalies", network, normal, normal_held_out, anomalies=zeros)
    adam = functools.partial(torch.optim.Adam, lr=3e-3)
    result = coterie.train(task, adam, batch=64, until={"auroc": 0.9, "epochs": 15}, agents=1)
    print("AUROC:", result.summary["metrics"]["auroc"])

    model = network()
    weights = Path(result.summary["checkpoint"], "model.safetensors")
    model.load_state_dict(safetensors.torch.load_file(weights))
    images, labels = digits.test_set().tensors
    anomalous = task.anomaly(model, images).argsort(descending=True)[:10]
    print("labels of the ten most anomalous images:", labels[anomalous].tolist())


if __name__ == "__main__":
    main()
