"""Checks an update before it counts: by itself, and then beside those of the other guests.

Legend: N shared values.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

import torch
from torch import Tensor

from coterie.config.federation import Federation
from coterie.federation.messages import Refusal, Update
from coterie.federation.shared_values import SharedLayout, from_bytes
from coterie.types import BYTES_PER_VALUE

MAX_NORM = 1e12  # squares, and their sums, stay far within float32
MAX_STATISTIC = 1e30
REFUSED_BEYOND_CLIP = 30  # a guest with much data takes long steps, and is only clipped


class CheckedUpdate(NamedTuple):
    """An update that is finite and fits the model."""

    round: int  # in which it was asked for
    values_N: Tensor
    norm: float  # of its parameters
    num_samples: int
    loss: float | None


def check_update(update: Update, round_number: int, layout: SharedLayout) -> CheckedUpdate:
    """The values of a message; raises Refusal."""
    if update.layout != layout.digest:
        raise Refusal("layout", f"the names and shapes of digest {layout.digest}", update.layout)
    if len(update.payload) != (num_bytes := layout.size * BYTES_PER_VALUE):
        raise Refusal("values", f"{num_bytes:,} bytes of float32", f"{len(update.payload):,}")
    values_N = from_bytes(update.payload)
    norm = _norm(values_N[: layout.num_parameters])
    whole = norm if layout.num_parameters == layout.size else _norm(values_N)
    if not math.isfinite(whole):
        views = layout.whole.views(values_N)
        name = next(name for name, part in views.items() if not part.isfinite().all())
        raise Refusal(name, "finite values", views[name][~views[name].isfinite()][0].item())
    if norm > MAX_NORM or whole > MAX_STATISTIC:
        raise Refusal("values", f"a length of at most {MAX_NORM:g}", f"{whole:.3g}")
    return CheckedUpdate(round_number, values_N, norm, update.num_samples, update.loss)


def check_scores(scores: Mapping[str, float], known: Collection[str]) -> None:
    """Raise Refusal for scores that the job does not ask for."""
    if unknown := scores.keys() - known:
        raise Refusal("scores", ", ".join(known) or "none", min(unknown))


@dataclass(frozen=True)
class Caps:
    """How much one guest may count, given what is usual among all.

    >>> Caps.among([(1.0, 100), (2.0, 50), (900.0, 10**9)], Federation(guests=3))
    Caps(norm=6.0, num_samples=300.0)
    """

    norm: float
    num_samples: float

    @classmethod
    def among(cls, sizes: Collection[tuple[float, int]], settings: Federation) -> Caps:
        """The caps for guests with these lengths of updates and numbers of samples."""
        norms, counts = zip(*sizes, strict=True)
        return cls(
            settings.max_norm_ratio * median(norms), settings.max_weight_ratio * median(counts)
        )

    def refusal(self, update: CheckedUpdate) -> Refusal | None:
        """Why an update is too long to be honest; None if it is not."""
        if update.norm <= (limit := REFUSED_BEYOND_CLIP * self.norm):
            return None
        expected = f"a length of at most {limit:.3g}, by those of the other guests"
        return Refusal("values", expected, f"{update.norm:.3g}")

    def clip_factor(self, update: CheckedUpdate) -> float:
        """What an update is multiplied by."""
        return 1.0 if update.norm <= self.norm else self.norm / update.norm


def _norm(values: Tensor) -> float:
    return float(torch.linalg.vector_norm(values, dtype=torch.float64))
