"""Experiments with different label spaces: eight Omniglot alphabets, five drawings per character.

Prototype heads train on episodes of ten characters, with two support and two query drawings each.
They are evaluated on all characters of an alphabet, with prototypes from its whole training set.
Shape suffixes: B images, D features, C classes.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.common import images as data
from benchmarks.knowledge.race import (
    LEARNING_RATE,
    WIDTH,
    Agents,
    course,
    plain_trunk,
    race,
    rectified_trunk,
)
from benchmarks.knowledge.sharing import sharing
from coterie.combine import class_means
from coterie.knowledge import ParameterFusion
from coterie.knowledge.toy_student import (
    EpisodicMethod,
    LinearMethod,
    ToyStudent,
    ToyTask,
    derive_seed,
)
from coterie.tasks import GradientConflictRule, MultiTask, Supervised

NUM_SHOTS = 5
NUM_STEPS = 400
LAWS = ("mean", "pcgrad", "upgrad", "mgda")
FAST = 3e-3  # the second learning rate

Splits = Mapping[str, data.Split]


def splits_of(seed: int) -> dict[str, data.Split]:
    return {name: data.alphabet(name, NUM_SHOTS, seed) for name in data.drawings()}


def by_means(splits: Splits, lr: float = LEARNING_RATE) -> dict[str, ToyTask]:
    """Build one task per alphabet with a prototype head."""
    return {n: course(n, split, plain_trunk, EpisodicMethod(), lr) for n, split in splits.items()}


def by_weights(splits: Splits, lr: float = LEARNING_RATE) -> dict[str, ToyTask]:
    """Build one task per alphabet with a softmax head and the same batch size."""
    return {
        name: course(
            name,
            split,
            rectified_trunk,
            LinearMethod(WIDTH, int(split.train.labels_N.max()) + 1, batch=40),
            lr,
        )
        for name, split in splits.items()
    }


def agents(courses: Mapping[str, ToyTask], splits: Splits, seed: int) -> Agents:
    scholars = [ToyStudent(name, each, seed) for name, each in courses.items()]
    return Agents(scholars, list(splits.values()))


class Trunk:
    """One `MultiTask` model for all alphabets, trained on the samples that separate tasks draw."""

    num_bytes = 0

    def __init__(
        self, courses: Mapping[str, ToyTask], splits: Splits, seed: int, law: str = ""
    ) -> None:
        self.courses, self.splits = courses, splits
        first = next(iter(courses.values()))
        tasks = [
            Supervised(
                name,
                each.method.head,
                splits[name].train.dataset(),
                splits[name].test.dataset(),
                partial(each.method.loss, nn.Identity()),
            )
            for name, each in courses.items()
        ]
        sizes = [len(splits[name].train) for name in courses]
        same = {name: size / sum(sizes) for name, size in zip(courses, sizes, strict=True)}
        self.task = MultiTask(
            "alphabets", first.trunk, tasks, GradientConflictRule(law) if law else same
        )  # without a rule, every alphabet has the same weight
        self.offsets = np.cumsum([0, *sizes[:-1]]).tolist()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self.model = self.task.build()
            self.draws = []
            for name in courses:
                torch.manual_seed(derive_seed(name, seed))
                self.draws.append(torch.get_rng_state())
        self.optimizer = first.optimizer(list(self.model.parameters()))

    def step(self) -> None:
        picked = [
            at + int(index)
            for at, drawn_B in zip(self.offsets, self._drawn(), strict=True)
            for index in drawn_B
        ]
        self.optimizer.zero_grad()
        self.task.loss(self.model, self.task.fetch(picked)).backward()
        self.optimizer.step()

    def _drawn(self) -> list[Tensor]:
        drawn = []
        with torch.random.fork_rng(devices=[]):
            for number, each in enumerate(self.courses.values()):
                torch.set_rng_state(self.draws[number])
                drawn.append(each.method.draw(each.train[1]))
                self.draws[number] = torch.get_rng_state()
        return drawn

    @torch.no_grad()
    def accuracies(self) -> list[float]:
        told = []
        for name, each in self.courses.items():
            (seen, labels), test = each.train, self.splits[name].test

            def means(seen: Tensor = seen, labels: Tensor = labels, each: ToyTask = each) -> Tensor:
                return class_means(self.model.trunk(seen), labels, len(each.classes))[0]

            features_BD = self.model.trunk(test.images_NHW)
            logits_BC = each.method.predictions(self.model.heads[name], features_BD, means)
            told.append(float((logits_BC.argmax(1) == test.labels_N).double().mean()))
        return told


def alphabets(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare separate training, a shared trunk and parameter fusion, with prototype heads.

    Fusion runs only at the learning rate that was better with seed 0.
    """
    splits = splits_of(seed)
    slow, fast = by_means(splits), by_means(splits, FAST)
    arms = {
        "alone": agents(slow, splits, seed),
        "alone, fast": agents(fast, splits, seed),
        "trunk": Trunk(slow, splits, seed),
        "trunk, fast": Trunk(fast, splits, seed),
        "fusion, fast": sharing(agents(fast, splits, seed), lambda: [ParameterFusion()]),
    }
    return race(arms, num_steps)


def softmax(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare separate training with a shared trunk, with softmax heads."""
    splits = splits_of(seed)
    courses = by_weights(splits)
    arms = {"alone": agents(courses, splits, seed), "trunk": Trunk(courses, splits, seed)}
    return race(arms, num_steps)


def laws(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare gradient conflict rules with the mean of the tasks' gradients."""
    splits = splits_of(seed)
    courses = by_means(splits)
    return race({law: Trunk(courses, splits, seed, law) for law in LAWS}, num_steps)
