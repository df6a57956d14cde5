"""Validation of an update, first on its own and then against the updates of the other guests.

Shape suffixes: N shared values.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import median, median_low
from typing import NamedTuple

import torch
from torch import Tensor

from coterie.config.federation import Federation
from coterie.federation.compression import Compression
from coterie.federation.messages import Refusal, Update

MAX_NORM = 1e12  # keeps sums of squares well within float32
MAX_STATISTIC = 1e30
MAX_MEDIAN_SPREAD = 10
REFUSED_BEYOND_CLIP = 30  # an honest guest with much data is only clipped


class CheckedUpdate(NamedTuple):
    """An update that is finite and fits the model."""

    round: int  # the round that requested it
    values_N: Tensor
    norm: float  # of its parameters
    num_samples: int
    statistics_norm: float
    loss: float | None

    @property
    def sizes(self) -> tuple[float, int, float]:
        """The figures that are compared with those of other guests."""
        return self.norm, self.num_samples, self.statistics_norm


def check_update(update: Update, round_number: int, uploads: Compression) -> CheckedUpdate:
    """Decode and check the update of a round, or raise Refusal."""
    layout = uploads.layout
    if update.layout != layout.digest:
        raise Refusal("layout", f"the names and shapes of digest {layout.digest}", update.layout)
    values_N = uploads.decode(update.payload, round_number)
    norm = _norm(values_N[: layout.num_parameters])
    rest = 0.0 if layout.num_parameters == layout.size else _norm(values_N[layout.num_parameters :])
    if not math.isfinite(norm + rest):
        views = layout.whole.views(values_N)
        name = next(name for name, part in views.items() if not part.isfinite().all())
        raise Refusal(name, "finite values", views[name][~views[name].isfinite()][0].item())
    if norm > MAX_NORM or rest > MAX_STATISTIC:
        raise Refusal("values", f"a norm of at most {MAX_NORM:g}", f"{max(norm, rest):.3g}")
    return CheckedUpdate(round_number, values_N, norm, update.num_samples, rest, update.loss)


def check_scores(scores: Mapping[str, float], known: Collection[str]) -> None:
    """Raise Refusal for metrics that the job does not request."""
    if unknown := scores.keys() - known:
        raise Refusal("scores", ", ".join(known) or "none", min(unknown))


@dataclass(frozen=True)
class Caps:
    """The limits on one guest's influence, derived from the medians over all guests.

    >>> Caps.among([(1.0, 100, 0.0), (2.0, 50, 0.0), (900.0, 10**9, 0.0)], Federation(guests=3))
    Caps(norm=6.0, num_samples=300.0, statistics_norm=0.0)
    """

    norm: float = math.inf
    num_samples: float = math.inf
    statistics_norm: float = math.inf

    @classmethod
    def among(cls, sizes: Collection[tuple[float, int, float]], settings: Federation) -> Caps:
        """Compute the caps from the `CheckedUpdate.sizes` of each guest."""
        norm, count, rest = map(_usual, zip(*sizes, strict=True))
        ratio = settings.max_norm_ratio
        return cls(ratio * norm, settings.max_weight_ratio * count, ratio * rest)

    def refusal(self, update: CheckedUpdate) -> Refusal | None:
        """Return a Refusal if an update's norm is too large to be honest, and otherwise None."""
        if update.norm <= (limit := REFUSED_BEYOND_CLIP * self.norm):
            return None
        expected = f"a norm of at most {limit:.3g}, judging by the other guests"
        return Refusal("values", expected, f"{update.norm:.3g}")

    def clip_factor(self, update: CheckedUpdate) -> float:
        """Return the factor that clips an update to the cap."""
        return 1.0 if update.norm <= self.norm else self.norm / update.norm


def _usual(values: Collection[float]) -> float:
    """Return the median, limited so that the larger of two middle values cannot dominate it."""
    return min(median(values), MAX_MEDIAN_SPREAD * median_low(values))


def _norm(values: Tensor) -> float:
    return float(torch.linalg.vector_norm(values, dtype=torch.float64))
