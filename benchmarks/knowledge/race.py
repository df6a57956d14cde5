"""Trains several arms side by side, with a CPU clock for each.

The arms take turns every few steps, so that other load on the machine affects them alike. The
clocks
count training and sharing, but not evaluation.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from benchmarks.common.images import Images, Split
from benchmarks.knowledge.analysis import Curve
from coterie.knowledge.toy_student import ClassificationMethod, ToyStudent, ToyTask

LOOK_EVERY = 10  # steps between evaluations
LEARNING_RATE = 1e-3
WIDTH = 128  # number of features

Share = Callable[[int], int]  # takes the step number, and returns the bytes sent and received


class Arm(Protocol):
    """A method for training several tasks."""

    num_bytes: int

    def step(self) -> None:
        """Train every task for one step."""

    def accuracies(self) -> list[float]:
        """Return the test accuracy of each task."""


def plain_trunk(width: int = WIDTH, channels: int = 32) -> nn.Sequential:
    """Build a small CNN without a final ReLU. By default it has 92,672 parameters."""
    wide = 2 * channels
    return nn.Sequential(
        *(nn.Conv2d(1, channels, 3, 2, 1), nn.ReLU(), nn.Conv2d(channels, wide, 3, 2, 1)),
        *(nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(9 * wide, width)),
    )


def rectified_trunk(width: int = WIDTH, channels: int = 32) -> nn.Sequential:
    return plain_trunk(width, channels).append(nn.ReLU())


def course(
    task: str,
    split: Split,
    trunk: Callable[[], nn.Module],
    method: ClassificationMethod,
    lr: float = LEARNING_RATE,
) -> ToyTask:
    train = split.train
    kept = split.kept or Images(train.images_NHW[:0], train.labels_N[:0])
    return ToyTask(
        task,
        trunk,
        train.parts(),
        kept.parts(),
        tuple(str(label) for label in range(int(train.labels_N.max()) + 1)),
        method,
        partial(torch.optim.Adam, lr=lr),
    )


def alone(num_steps: int) -> int:
    return 0


@dataclass
class Agents:
    """Separate learners with their test sets, and a function that shares knowledge after a step."""

    scholars: Sequence[ToyStudent]
    splits: Sequence[Split]
    share: Share = alone
    num_bytes: int = 0
    num_steps: int = 0

    def step(self) -> None:
        """Train each learner for one step, and then share knowledge.

        A learner may have taken this step already, during the acceptance test of the last exchange.
        """
        self.num_steps += 1
        for scholar in self.scholars:
            if scholar.num_steps < self.num_steps:
                scholar.step()
        self.num_bytes += self.share(self.num_steps)

    def accuracies(self) -> list[float]:
        both = zip(self.scholars, self.splits, strict=True)
        return [scholar.accuracy(*split.test.parts()) for scholar, split in both]


def race(arms: Mapping[str, Arm], num_steps: int) -> dict[str, dict[str, Any]]:
    """Train all arms for `num_steps`, and return their learning curves."""
    names = list(arms)
    spent_s = dict.fromkeys(names, 0.0)
    told: dict[str, list[tuple[int, float, tuple[float, ...]]]] = {name: [] for name in names}
    for number, start in enumerate(range(0, num_steps, LOOK_EVERY)):
        turn, stop = number % len(names), min(start + LOOK_EVERY, num_steps)
        for name in [*names[turn:], *names[:turn]]:
            began_s = time.process_time()
            for _ in range(start, stop):
                arms[name].step()
            spent_s[name] += time.process_time() - began_s
            seen = tuple(round(each, 5) for each in arms[name].accuracies())
            told[name].append((stop, round(spent_s[name], 4), seen))
    curves = {
        name: Curve(*zip(*looks, strict=True), num_bytes=arms[name].num_bytes)
        for name, looks in told.items()
    }
    return {"curves": {name: curve.write() for name, curve in curves.items()}}
