"""Experiments with tasks whose labels contradict each other, and with a malicious task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.common import images as data
from benchmarks.knowledge.race import Agents, race
from benchmarks.knowledge.related import WHOLE, agents, by_cross_loss, kind
from benchmarks.knowledge.sharing import UNGUARDED, Meetings, sharing
from coterie import combine
from coterie.knowledge import (
    Evidence,
    ExchangeSettings,
    KnowledgeExchange,
    KnowledgeUpdate,
    ParameterFusion,
    Student,
)

Law = Callable[[Sequence[Tensor], Sequence[float]], Tensor]

NUM_OPPOSED = 6  # every second task labels digit d as 9 - d
NUM_DIGITS = 190  # training images per task
OPPOSED_STEPS = 400
GROUPING_STEP = 30
HOSTILE_STEPS = 250
LIE = 3.0  # the malicious update is the honest one times minus this factor
CLAIM = Evidence(1e9, 1e9)  # the samples and utility that the malicious task claims


def camps(seed: int) -> dict[str, data.Split]:
    """Split the digits among six tasks, and reverse the labels of every second one."""
    images = data.digits()
    order = np.random.RandomState([seed, 97]).permutation(len(images.train))
    splits = {}
    for number in range(NUM_OPPOSED):
        mine = images.train.some(order[number * NUM_DIGITS : (number + 1) * NUM_DIGITS])
        own = data.Split(
            *(
                replace(each, images_NHW=each.images_NHW.float() / 255)
                for each in (mine, images.test)
            )
        )
        camp = "up" if number % 2 == 0 else "down"
        splits[f"{camp}-{number}"] = (
            own if camp == "up" else own.renamed(np.arange(10)[::-1].copy())
        )
    return splits


def opposed(seed: int, num_steps: int = OPPOSED_STEPS) -> dict[str, Any]:
    """Compare separate training, fusing all tasks, and fusing only within detected groups."""
    splits = camps(seed)

    kin = sharing(agents(splits, seed), lambda: [WHOLE], begin=GROUPING_STEP, regroup=by_cross_loss)
    arms = {
        "alone": agents(splits, seed),
        "all": sharing(agents(splits, seed), lambda: [WHOLE]),
        "kin": kin,
    }
    found = race(arms, num_steps)
    losses = {
        of: {name: _loss(arm, part) for name, arm in arms.items()}
        for of, part in (("own_losses", "train"), ("losses", "test"))
    }
    return {**found, **losses, "groups": kin.share.groups}


def _loss(arm: Agents, part: str) -> float:
    pairs = zip(arm.scholars, arm.splits, strict=True)
    with torch.no_grad():
        return fmean(float(scholar.loss(*getattr(split, part).parts())) for scholar, split in pairs)


class Liar(ParameterFusion):
    """Parameter fusion that sends negated, scaled updates with inflated evidence."""

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        honest = super().teach(teacher)
        lie = {name: -LIE * array for name, array in honest.arrays.items()}
        return replace(honest, arrays=lie, evidence=CLAIM)


def unweighted_median(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Compute the median of the rows, ignoring the weights that their senders claim."""
    return combine.median(rows, [1.0] * len(rows))


class Joined(Meetings):
    """Exchanges that include a malicious task, which sends updates but applies none."""

    def __init__(
        self, studies: list[KnowledgeExchange], liar: KnowledgeExchange, **when: Any
    ) -> None:
        super().__init__(studies, **when)
        self.liar = liar

    def written(self) -> dict[str, list[bytes]]:
        return {**super().written(), self.liar.student.name: self.liar.teach()[0]}


def hostile(seed: int, num_steps: int = HOSTILE_STEPS) -> dict[str, Any]:
    """Compare the acceptance test, the median and no defence against one malicious task."""
    five = kind(data.clothes(), "clothes", seed, (5, 2))
    honest = dict(list(five.items())[:4])
    (last,) = list(five.items())[4:]

    def lied_to(rules: ExchangeSettings, law: Law = combine.mean) -> Agents:
        group = agents(honest, seed)
        liar = agents(dict([last]), seed).scholars[0]
        studies = [
            KnowledgeExchange(each, [ParameterFusion(part="*", law=law)], rules)
            for each in group.scholars
        ]
        group.share = Joined(studies, KnowledgeExchange(liar, [Liar(part="*")]))
        return group

    arms = {
        "nobody lies": sharing(agents(honest, seed), lambda: [WHOLE]),
        "nobody lies, gate": sharing(agents(honest, seed), lambda: [WHOLE], ExchangeSettings()),
        "gate": lied_to(ExchangeSettings()),
        "no gate": lied_to(UNGUARDED),
        "no gate, median": lied_to(UNGUARDED, unweighted_median),
        "alone": agents(honest, seed),
    }
    return race(arms, num_steps)
