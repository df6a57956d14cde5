"""Computes the metrics of each preference pair from the log-probabilities of its tokens.

Shape suffixes: L labels of a pair, of which those of the chosen response come first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from coterie.config.post_training import DpoSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.llm.objectives.dpo import margins
from coterie.llm.post_training.pairs import Pair
from coterie.llm.training.packing import count_labels
from coterie.runs.comparison import RecordScores

CHOSEN_LOGPROB = "chosen_logprob"


def loss_inputs(pair: Pair, reference_L: Tensor) -> dict[str, Tensor]:
    """Return DPO's inputs for a pair: reference log-probabilities, signs and the start mask."""
    numbers_L = torch.arange(len(reference_L))
    signs_L = torch.where(numbers_L < count_labels(pair.chosen), 1.0, -1.0)
    return {"reference_L": reference_L, "signs_L": signs_L, "starts_L": numbers_L == 0}


def pair_scores(
    logprobs: Sequence[Tensor],
    inputs: Sequence[Mapping[str, Tensor]],
    settings: DpoSpec,
    loss: Callable[..., Tensor],
) -> RecordScores:
    """Score a model on each pair. A tie, which the reference itself has, counts as half right."""
    pairs = [*zip(logprobs, inputs, strict=True)]
    found = [float(margins(own_L, **each, settings=settings)) for own_L, each in pairs]
    chosen = [own_L[each["signs_L"] > 0] for own_L, each in pairs]
    values = {
        TEST_LOSS: [float(loss(own_L, **each)) for own_L, each in pairs],
        "preference_accuracy": [float(each > 0) if each else 0.5 for each in found],
        "margin": found,
        CHOSEN_LOGPROB: [float(each.mean()) for each in chosen],
    }
    return RecordScores(values, {CHOSEN_LOGPROB: [*map(len, chosen)]})
