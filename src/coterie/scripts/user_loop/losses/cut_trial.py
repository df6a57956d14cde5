"""Tests numerically whether the parts of a batch give the result of the whole.

Such a test can refute that, but cannot prove it for other batches.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.errors import JobError
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.user_loop.losses.autograd_graph import StandardLoss
from coterie.scripts.user_loop.losses.model_calls import BatchTensor, ModelCall, leaving_no_trace
from coterie.tasks.datasets.passes import seeded_rng

MAX_SAMPLES = 8  # Few samples are cheap, and differ more from their parts than many do.
# Returns a result for consecutive batches, which are given with their numbers of samples.
Combine = Callable[[Sequence[tuple[Any, int]]], Sequence[Tensor]]


def outputs_and_targets(call: ModelCall, target: BatchTensor) -> Combine:
    """Compare what a standard loss receives."""
    return lambda parts: [
        torch.cat([get(batch).detach() for batch, _ in parts]) for get in (call, target.of)
    ]


def own_losses(call: ModelCall, counts_targets: bool) -> Combine:
    """Compare the standard loss that a model returns, weighted as the agents would."""

    def combine(parts: Sequence[tuple[Any, int]]) -> list[Tensor]:
        total = divisor = 0.0
        for batch, num_samples in parts:
            standard = StandardLoss.of(loss := call(batch))
            assert standard is not None
            count = standard.total_weight if counts_targets else None
            weight = 1.0 if standard.is_sum else num_samples if count is None else count
            total += weight and weight * float(loss.detach())
            divisor += 0.0 if standard.is_sum else weight
        return [torch.tensor(total / (divisor or 1.0))]

    return combine


@dataclass(frozen=True)
class CutTrial:
    """A test on some samples of one micro-batch."""

    combine: Combine
    items: Sequence[Any]
    tolerance: float  # relative to the norm of a result
    allows_random_collation: bool  # as for masked language models

    def passes(self, model: nn.Module, fetch: Callable[[Sequence[Any]], Any]) -> bool:
        """Return whether cutting the samples leaves the result unchanged."""
        try:
            with leaving_no_trace(model), seeded_rng(0), warnings.catch_warnings(action="ignore"):
                return self._compare(model, *self._batches(fetch))
        except JobError:
            raise
        except Exception:  # the script's code does not work on a part
            log_fallback("The script failed on a part of a batch.")
            return False

    def _batches(self, fetch: Callable[[Sequence[Any]], Any]) -> tuple[Any, Any]:
        items = self.items[:MAX_SAMPLES]
        edges = range(0, len(items) - 1, 3 if len(items) > 4 else 2) if len(items) > 3 else (0, 1)
        spans = [*pairwise([*edges, len(items)])]
        with seeded_rng(1):  # random augmentations then draw the same numbers for each sample
            whole = fetch(items)
        with seeded_rng(1):
            parts = [(fetch(items[a:b]), b - a) for a, b in spans]
        again = fetch(items) if self.allows_random_collation else whole
        if not all(map(torch.equal, tensors_in(whole), tensors_in(again))):
            parts = [({key: rows[a:b] for key, rows in whole.items()}, b - a) for a, b in spans]
        return [(whole, len(items))], parts

    def _compare(self, model: nn.Module, whole: Any, parts: Any) -> bool:
        for module in model.modules():
            if isinstance(module, nn.SyncBatchNorm):  # agents compute its statistics together
                module.training = False
        expected = self.combine(whole)
        if not all(map(torch.equal, expected, self.combine(whole))):  # as with dropout
            for module in model.modules():
                module.training = False
            expected = self.combine(whole)
        return all(map(self._is_close, expected, self.combine(parts)))

    def _is_close(self, expected: Tensor, found: Tensor) -> bool:
        if expected.shape != found.shape:
            return False
        error = torch.linalg.vector_norm(expected.float() - found.float())
        return bool(error <= self.tolerance * torch.linalg.vector_norm(expected.float()))
