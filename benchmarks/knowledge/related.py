"""Experiments with ten-class tasks on a few slightly rotated images each.

Tasks from the same data set are related, and differ only by an angle. Tasks from different data
sets
have output layers of the same shape, whose units mean different things.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from benchmarks.common import images as data
from benchmarks.knowledge.analysis import largest_gap, pairs_right, same_groups
from benchmarks.knowledge.race import (
    LEARNING_RATE,
    WIDTH,
    Agents,
    course,
    race,
    rectified_trunk,
)
from benchmarks.knowledge.sharing import UNGUARDED, sharing
from coterie.knowledge import ExchangeSettings, LinearMethod, ParameterFusion, Student, ToyStudent
from coterie.knowledge.affinity_graph import build_affinity_graph
from coterie.knowledge.distillation import LabelDistillation, SharedInputs
from coterie.knowledge.prototype_sharing import PrototypeSharing
from coterie.knowledge.task_affinity import cross_loss

NUM_SHOTS, NUM_TEST = 3, 300
NUM_SHOTS_OF_TWO = 5  # when there are two data sets
NUM_STEPS = 300
FAST = 3e-3  # the second learning rate, which was better for fusion with seed 0
BATCH = 20
ANGLES = (-20.0, -10.0, 0.0, 10.0, 20.0)  # degrees
CHANNELS = (16, 24, 32, 40, 48)
POOL_SIZE = 500  # shared unlabelled images
FIRST_TELLING = 60  # before this step, features and predictions carry little information
GROUPING_STEP = 30
NUM_KEPT = 2  # images per class for the acceptance test
NUM_UNRELATED = 4

WHOLE = ParameterFusion(part="*")  # the tasks have the same classes, so the head is shared too


def kind(
    images: data.Split, name: str, seed: int, num_each: tuple[int, int] = (NUM_SHOTS, 0)
) -> dict[str, data.Split]:
    """Sample one task per angle, with `num_each` images per class to train and to hold out."""
    return {
        f"{name}-{number}": data.own(images, num_each, NUM_TEST, degrees, [seed, number])
        for number, degrees in enumerate(ANGLES)
    }


def agents(
    splits: Mapping[str, data.Split],
    seed: int,
    channels: Sequence[int] = (32,),
    lr: float = LEARNING_RATE,
) -> Agents:
    method = LinearMethod(WIDTH, data.NUM_CLASSES, BATCH)
    scholars = []
    for number, (name, split) in enumerate(splits.items()):
        trunk = partial(rectified_trunk, channels=channels[number % len(channels)])
        scholars.append(ToyStudent(name, course(name, split, trunk, method, lr), seed))
    return Agents(scholars, list(splits.values()))


def pool(seed: int) -> SharedInputs:
    """Sample the unlabelled images that all tasks share for distillation."""
    images = data.clothes().train.images_NHW
    drawn = np.random.RandomState([seed, 99]).permutation(len(images))[:POOL_SIZE]
    return SharedInputs(images[torch.as_tensor(drawn)].float() / 255)


def kin(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare the three transfer methods on related tasks with one architecture."""
    splits = kind(data.clothes(), "clothes", seed)
    seen = pool(seed)
    arms = {
        "alone": agents(splits, seed),
        "alone, fast": agents(splits, seed, lr=FAST),
        "fusion, fast": sharing(agents(splits, seed, lr=FAST), lambda: [WHOLE]),
        "prototypes": sharing(
            agents(splits, seed), lambda: [PrototypeSharing()], begin=FIRST_TELLING
        ),
        "labels": sharing(
            agents(splits, seed), lambda: [LabelDistillation(seen)], begin=FIRST_TELLING
        ),
    }
    return race(arms, num_steps)


def widths(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare prototypes and distillation on related tasks with five architectures."""
    splits = kind(data.clothes(), "clothes", seed)
    seen = pool(seed)

    def fresh() -> Agents:
        return agents(splits, seed, CHANNELS)

    arms = {
        "alone": fresh(),
        "prototypes": sharing(fresh(), lambda: [PrototypeSharing()], begin=FIRST_TELLING),
        "labels": sharing(fresh(), lambda: [LabelDistillation(seen)], begin=FIRST_TELLING),
    }
    return race(arms, num_steps)


def mixed(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Compare fusing all tasks with fusing detected groups, on digits and letters."""
    splits = two_kinds(seed)
    arms: dict[str, Agents] = {}
    for rate, lr in (("", LEARNING_RATE), (", fast", FAST)):
        arms["alone" + rate] = agents(splits, seed, lr=lr)
        arms["all" + rate] = sharing(agents(splits, seed, lr=lr), lambda: [WHOLE])
        arms["groups" + rate] = sharing(
            agents(splits, seed, lr=lr), lambda: [WHOLE], begin=GROUPING_STEP, regroup=by_cross_loss
        )
    return race(arms, num_steps)


def two_kinds(seed: int) -> dict[str, data.Split]:
    num_each = (NUM_SHOTS_OF_TWO, 0)
    digits = kind(data.mnist(), "digits", seed, num_each)
    return digits | kind(data.letters(), "letters", seed, num_each)


def by_cross_loss(pupils: Sequence[Student]) -> Sequence[Collection[str]]:
    return cross_loss(pupils).groups()


def grouping(seed: int) -> dict[str, Any]:
    """Compare cross-loss with the cosine of updates for finding related tasks after 30 steps.

    The cosine is cut at zero, as Coterie does, and also at its largest gap.
    """
    splits = two_kinds(seed)
    scholars = agents(splits, seed).scholars
    first_N = scholars[0].vector()
    for scholar in scholars:
        for _ in range(GROUPING_STEP):
            scholar.step()
    updates = {scholar.name: scholar.vector() - first_N for scholar in scholars}
    cosine = {
        a: {b: float(torch.cosine_similarity(updates[a], updates[b], dim=0)) for b in updates}
        for a in updates
    }
    rows = {a: {b: (value, 0.0) for b, value in row.items()} for a, row in cosine.items()}
    found = {
        "cross-loss": by_cross_loss(scholars),
        "cosine of updates": build_affinity_graph("cosine", rows).groups(),
        "cosine of updates, largest gap": largest_gap(cosine),
    }
    true = [[name for name in splits if name.startswith(of)] for of in ("digits", "letters")]
    ways = {
        way: {"exact": same_groups(groups, true), "pairs": pairs_right(groups, true)}
        for way, groups in found.items()
    }
    return {"ways": ways, "groups": {way: list(groups) for way, groups in found.items()}}


def unrelated(seed: int, num_steps: int = NUM_STEPS) -> dict[str, Any]:
    """Test every method on four tasks with permuted labels, with and without the acceptance test.

    That test uses two more images per class, so one baseline trains on those images too.
    """
    random = np.random.RandomState([seed, 98])
    own = list(kind(data.clothes(), "clothes", seed, (NUM_SHOTS, NUM_KEPT)).items())[:NUM_UNRELATED]
    splits = {name: split.renamed(random.permutation(10)) for name, split in own}
    seen = pool(seed)
    currencies = {
        "fusion": WHOLE,
        "prototypes": PrototypeSharing(),
        "labels": LabelDistillation(seen),
    }
    arms = {"alone": agents(splits, seed), "alone, all images": agents(all_of(splits), seed)}
    for name, currency in currencies.items():
        for guard, rules in (("", UNGUARDED), (", gate", ExchangeSettings())):
            arms[name + guard] = sharing(
                agents(splits, seed), lambda c=currency: [c], rules, begin=FIRST_TELLING, every=20
            )
    return race(arms, num_steps)


def all_of(splits: Mapping[str, data.Split]) -> dict[str, data.Split]:
    return {name: split.all_learned() for name, split in splits.items()}
