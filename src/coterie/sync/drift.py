"""Decides whether replicas of a model are equal, have drifted by rounding, or have diverged.

Replicas that apply the same gradient stay bitwise equal only if their machines round alike, and a
digest then compares them. Other replicas also report a sketch, from which the distance between two
copies of each tensor is estimated. A tensor that has drifted is copied from one replica to the
others long before its distance could be mistaken for a divergence.
"""

from __future__ import annotations

import base64
import math
import statistics
import struct
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

CHECK_INTERVAL_S = 2.0
TIME_SHARE = 0.01  # Checks and copies are rarer if they would take more of the time.
NUM_PROJECTIONS = 16
MIN_TOLERANCE = 2e-4  # of a tensor's norm
TOLERANCE_IN_EPS = 4.0  # for 16-bit weights, whose last bit is larger than that
REALIGNED_FRACTION = 0.05  # of the tolerance
# A tensor near zero keeps the rounding errors of its earlier values and of its updates.
MIN_SCALE = 0.01  # of the typical weight
NUM_REMEMBERED_CHECKS = 32
JUMP_FACTOR = 4.0  # by which a divergence exceeds a drift that keeps recurring
MAX_CANDIDATES = 5  # for the source, since each is compared with all replicas
FAST_DRIFT_WARNING = (
    "The weights of {names} repeatedly drift apart faster than the rounding of single values "
    "explains, so they are copied from {source} whenever that happens. Either the optimizer "
    "amplifies rounding errors, which is harmless, or the machines run different code. Check that "
    "they have the same packages, and that your code changes the weights alike on all of them."
)
_ROW = struct.Struct(f"<{4 + NUM_PROJECTIONS}f")


class TensorSketch(NamedTuple):
    """A summary of a tensor. The distance of two `projections` estimates that of the tensors."""

    size: float
    eps: float  # of its dtype
    num_invalid: float  # NaN, infinite or huge values, which count as zero otherwise
    norm: float
    projections: Sequence[float]

    @property
    def tolerance(self) -> float:
        """The largest distance that counts as rounding, relative to the norm."""
        return max(MIN_TOLERANCE, TOLERANCE_IN_EPS * self.eps)

    def distance(self, other: TensorSketch) -> float:
        """Estimate the Euclidean distance, which is at least the difference of the norms."""
        if (self.size, self.num_invalid) != (other.size, other.num_invalid):
            return math.inf
        return max(math.dist(self.projections, other.projections), abs(self.norm - other.norm))

    def needs_realignment(self, other: TensorSketch) -> bool:
        """Return whether another copy has drifted far enough to be replaced by this one."""
        return self.distance(other) > REALIGNED_FRACTION * self.tolerance * self.norm


def encode_sketch(tensors: Sequence[TensorSketch]) -> str:
    """Encode the sketches of a model's tensors for a message."""
    rows = (_ROW.pack(*each[:-1], *each.projections) for each in tensors)
    return base64.b64encode(b"".join(rows)).decode()


def decode_sketch(text: str) -> list[TensorSketch]:
    """Decode the result of `encode_sketch`. Invalid text gives no tensors.

    >>> decode_sketch(encode_sketch([TensorSketch(3, 0, 0, 2.0, [1.0] * 16)]))[0].norm
    2.0
    >>> decode_sketch("no sketch")
    []
    """
    try:
        rows = list(_ROW.iter_unpack(base64.b64decode(text)))
    except ValueError, struct.error:
        return []
    is_valid = all(math.isfinite(sum(row)) and min(row[:4]) >= 0 for row in rows)
    return [TensorSketch._make((*row[:4], row[4:])) for row in rows] if is_valid else []


class Replica(NamedTuple):
    """What a replica reports about its weights."""

    digest: int
    sketch: str | None = None


class Verdict(NamedTuple):
    """The result of a check."""

    source: str  # the replica whose weights count
    diverged: tuple[str, ...] = ()  # the replicas that need its whole state
    drifted: tuple[str, ...] = ()  # the other replicas that differ from it
    # The tensors to copy to those, by index, and the distance up to which each has only drifted.
    tensors: Mapping[int, float] = {}
    warning: str = ""


@dataclass
class DriftMonitor:
    """Judges the successive checks of a model's replicas.

    Machines that describe themselves alike may still round differently, and some optimizers amplify
    rounding errors. A difference that returns after a repair therefore counts as drift.
    """

    _num_differing: int = 0  # checks in a row in which the digests differed
    _keeps_differing: bool = False
    _has_warned: bool = False
    _drifts: deque[float] = field(default_factory=lambda: deque([0.0] * 2, NUM_REMEMBERED_CHECKS))

    def needs_sketches(self, platforms: Collection[str]) -> bool:
        """Return whether replicas on these platforms may differ by rounding in the next check."""
        return len(set(platforms)) > 1 or self._keeps_differing or self._num_differing > 0

    def judge(self, replicas: Mapping[str, Replica]) -> Verdict:
        """Compare replicas, bit for bit unless all have sketches. In a tie, the first is right."""
        counts = Counter(each.digest for each in replicas.values())
        self._num_differing = self._num_differing + 1 if len(counts) > 1 else 0
        self._keeps_differing |= self._num_differing > 1
        names = sorted(replicas, key=lambda name: -counts[replicas[name].digest])
        if len(counts) == 1 or any(each.sketch is None for each in replicas.values()):
            self._drifts.append(0.0)
            right = replicas[names[0]].digest
            return Verdict(names[0], tuple(n for n in replicas if replicas[n].digest != right))
        digests = {name: replicas[name].digest for name in names}
        texts = {each.digest: each.sketch or "" for each in replicas.values()}
        return self._judge_sketches(digests, {d: decode_sketch(t) for d, t in texts.items()})

    def _judge_sketches(
        self, digests: Mapping[str, int], sketches: Mapping[int, Sequence[TensorSketch]]
    ) -> Verdict:
        limit = max(1.0, JUMP_FACTOR * sorted(self._drifts)[-2])
        distinct = sorted(dict.fromkeys(digests.values()), key=lambda d: _num_invalid(sketches[d]))
        drifts = {
            one: {other: _drift(sketches[one], sketches[other]) for other in distinct}
            for one in distinct[:MAX_CANDIDATES]
        }

        def badness(one: int) -> tuple[float, int]:
            num_far = sum(drifts[one][other] > limit for other in digests.values())
            return _num_invalid(sketches[one]), num_far

        right = min(drifts, key=badness)
        source = next(name for name, digest in digests.items() if digest == right)
        others = {name: drifts[right][d] for name, d in digests.items() if d != right}
        self._drifts.append(max(filter(math.isfinite, others.values()), default=0.0))
        drifted = tuple(name for name, drift in others.items() if drift <= limit)
        near = [sketches[digest] for digest in {digests[name] for name in drifted}]
        own = sketches[right]
        tensors = {
            index: limit * allowed
            for index, allowed in enumerate(_allowed_distances(own))
            if any(own[index].needs_realignment(other[index]) for other in near)
        }
        warning = ""
        if (fast := [name for name in drifted if others[name] > 1]) and not self._has_warned:
            warning = FAST_DRIFT_WARNING.format(names=" and ".join([source, *fast]), source=source)
            self._has_warned = True
        diverged = tuple(name for name in others if name not in drifted)
        return Verdict(source, diverged, drifted, tensors, warning)


def pause_after_s(cost_s: float) -> float:
    """Return the time until the next check or copy, given the time that the last one took.

    >>> pause_after_s(0.001), pause_after_s(0.5)
    (2.0, 50.0)
    """
    return max(CHECK_INTERVAL_S, cost_s / TIME_SHARE)


def _num_invalid(sketch: Sequence[TensorSketch]) -> float:
    return sum(each.num_invalid for each in sketch) if sketch else math.inf


def _allowed_distances(sketch: Sequence[TensorSketch]) -> list[float]:
    """Return the largest distance of each tensor that rounding explains."""
    typical = statistics.median_high([s.norm / math.sqrt(s.size or 1) for s in sketch] or [0.0])
    return [s.tolerance * max(s.norm, MIN_SCALE * typical * math.sqrt(s.size)) for s in sketch]


def _drift(one: Sequence[TensorSketch], other: Sequence[TensorSketch]) -> float:
    """Return the largest distance between two models' tensors, as a multiple of the allowed one."""
    if len(one) != len(other) or not one:
        return math.inf
    pairs = zip(map(TensorSketch.distance, one, other), _allowed_distances(one), strict=True)
    return max(
        distance and (distance / allowed if allowed else math.inf) for distance, allowed in pairs
    )
