"""Measures the speed and memory of a member's steps, and its links to other members."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations
from statistics import fmean, median
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from coterie.agents.frozen_weights import describe_frozen, frozen_weights
from coterie.agents.profiling.layer_costs import measure_layers
from coterie.agents.profiling.tensors import num_bytes, saved_bytes
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.training.learner import ModelLearner
from coterie.training.sample_order import sample_order_of
from coterie.transport.control.messages import LinkMeasurements, Membership, ProbeSteps, StepProfile

PROBE_SIZES_BYTES = (1 << 16, 1 << 18, 1 << 20)
SLOW_TRIP_S = 0.1  # round trip: other delays are small beside it, so larger probes add little
VERY_SLOW_TRIP_S = 1.0  # the same for the smallest probe
MAX_PROBE_S = 5.0  # for the fewest steps of all sizes; beyond, one step of each is timed
MAX_STEP_S = 1.5  # of such a step, where a smaller batch allows it
MIN_SIZE_RATIO = 4  # of its two batches: nearer ones say little about the time of a whole batch
MAX_REPEATED_S = 6.0  # of a step that may have been slow for once
STEP_TOLERANCE = 1.1  # of the time of a sample in a larger batch over that in a small one
MIN_STEP_S = 1e-9  # which clocks may not resolve
MIN_STEPS = 3
MAX_STEPS = 50
STEADY_FRACTION = 0.25  # of a probe's seconds, which suffices if its steps are steady
STEADY_TOLERANCE = 0.05  # of their mean against their median; pauses of a CPU quota exceed it
NUM_PINGS = 5
UNCHECKED_FRACTION = 0.25  # of free memory: larger steps are estimated before they are tried
OVERHEAD_FACTOR = 1.5  # measured: process memory over that of samples, for kernels and allocators
MAX_MEMORY_FRACTION = 0.8  # of free memory, for trying steps

T = TypeVar("T")


def probe_steps(
    learner: ModelLearner,
    probe: ProbeSteps,
    free_bytes: float = math.inf,
    is_awaited: Callable[[], bool] = lambda: False,
) -> effects.EffectGenerator[StepProfile]:
    """Time steps of the task at each batch size, on a scratch copy of the learner.

    Wall-clock seconds, so that CPU quotas count. Memory is what autograd saves. Where the largest
    batch might not fit into `free_bytes`, memory is estimated from shapes first, and batches that
    do not fit are not tried. Long steps are timed less often, on smaller batches, and no longer
    once this device `is_awaited`.
    """
    scratch, rng = learner.scratch_copy(), np.random.default_rng(0)
    timings: list[tuple[int, float]] = []
    small, large = min(probe.batch_sizes), max(probe.batch_sizes)
    measure = partial(_measure_saved, scratch, _random_indices(learner, rng, small))
    small_bytes, warm_up_s = yield from _timed(measure, small)
    saved, held_bytes = {small: small_bytes}, _held_bytes(scratch)
    estimate, warning, max_sample_bytes = None, "", small_bytes / small  # parameters count in it
    if held_bytes + max_sample_bytes * large > UNCHECKED_FRACTION * free_bytes:
        filling_size = int(free_bytes / max(1, max_sample_bytes))
        estimate, warning = yield effects.Compute(
            lambda: _estimate_by_shapes(learner, filling_size), ()
        )
    sizes = _fitting_sizes(probe.batch_sizes, estimate, free_bytes)
    draw = partial(_random_indices, learner, rng)
    if is_slow := learner.collector is None and _is_slow(warm_up_s / small, sizes, probe.seconds):
        batches = [draw(size) for size in _affordable_sizes(sizes, warm_up_s / small)]
        first_s = warm_up_s + (yield from _start_optimizer(scratch))
        timings = yield from _time_long_steps(scratch, batches, saved, is_awaited)
        timings = timings or [(small, first_s)]
    for size in () if is_slow else sizes:
        timings += yield from _time_steps(scratch, draw(size), saved, probe.seconds)
    skips_layers = is_slow and not probe.cuts and is_awaited()  # another has them
    layers = measure_layers(scratch, draw(small), probe.cuts, is_slow)
    chain = () if skips_layers else (yield from layers)
    fixed_bytes, bytes_per_sample = estimate or (held_bytes, _sample_bytes(saved))
    return StepProfile(
        timings=tuple(timings),
        fixed_bytes=int(fixed_bytes),
        bytes_per_sample=bytes_per_sample,
        chain=chain,
        warning=warning,
        frozen_digest=describe_frozen(learner).digest,
        frozen_bytes=sum(map(num_bytes, frozen_weights(learner).values())),
    )


def _sample_bytes(saved: Mapping[int, int]) -> float:
    """What a sample adds to the bytes that batches save; an upper bound if only one was tried.

    >>> _sample_bytes({2: 120, 4: 140}), _sample_bytes({2: 120})
    (10.0, 60.0)
    """
    small, large = min(saved), max(saved)
    if small == large:
        return saved[small] / small
    return max(0.0, (saved[large] - saved[small]) / (large - small))


def _held_bytes(learner: ModelLearner) -> int:
    """Gradients and the optimizer's state are about three times as large as what is trained."""
    return sum(num_bytes(p) * (4 if p.requires_grad else 1) for p in learner.model.parameters())


def _is_slow(sample_s: float, sizes: Sequence[int], seconds: float) -> bool:
    """Whether several steps of each size would keep the run waiting; `sample_s` errs upwards.

    >>> _is_slow(0.01, (8, 64), 0.6), _is_slow(0.3, (2, 12), 0.6)
    (False, True)
    """
    return MIN_STEPS * sample_s * sum(sizes) > MAX_PROBE_S + len(sizes) * seconds


def _affordable_sizes(sizes: Sequence[int], sample_s: float) -> list[int]:
    """Sizes whose steps are short, yet far enough apart to tell the time of a sample.

    >>> _affordable_sizes((2, 12), 0.15), _affordable_sizes((2, 12), 5.0)
    ([2, 10], [2, 8])
    """
    limit = max(MIN_SIZE_RATIO * min(sizes), int(MAX_STEP_S / sample_s))
    return sorted({min(size, limit) for size in sizes})


def _time_steps(
    learner: ModelLearner, indices: list[int], saved: dict[int, int], seconds: float
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Time steps on these samples for some seconds, after noting in `saved` what they save."""
    size = len(indices)
    if size not in saved:
        saved[size] = yield effects.Compute(partial(_measure_saved, learner, indices), (size,))
    steps_s: list[float] = []
    min_steps = 1 if learner.collector else MIN_STEPS  # it is a mean of many
    while len(steps_s) < min_steps or not _are_enough(steps_s, seconds):
        steps_s.append((yield from _timed(partial(learner.step, indices), size))[1])
    return [(size, step_s) for step_s in steps_s]


def _are_enough(steps_s: Sequence[float], seconds: float) -> bool:
    """Whether these timings tell a step's time; all wait for them, so steady ones end early.

    >>> _are_enough([0.02] * 8, 0.6), _are_enough([0.02, 0.02, 0.08] * 3, 0.6)
    (True, False)
    """
    is_steady = len(steps_s) >= MIN_STEPS and math.isclose(
        fmean(steps_s), median(steps_s), rel_tol=STEADY_TOLERANCE
    )
    return len(steps_s) >= MAX_STEPS or sum(steps_s) >= seconds * (
        STEADY_FRACTION if is_steady else 1
    )


def _start_optimizer(learner: ModelLearner) -> effects.EffectGenerator[float]:
    """Have the optimizer allocate its state, by a step on the present gradient; its seconds."""
    if learner.needs_closure or learner.optimizer.state:
        return 0.0
    began_s = yield effects.Now()
    yield effects.Compute(learner.optimizer.step, ())
    return float((yield effects.Now()) - began_s)


def _time_long_steps(
    learner: ModelLearner,
    batches: Sequence[list[int]],
    saved: dict[int, int],
    is_awaited: Callable[[], bool],
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Time one step of each batch, from the smallest on, and note in `saved` what it saves.

    A larger step also maps fresh memory, which can take longer than its work. So it is repeated if
    its samples took longer than those of the small step, unless that would take long. A step
    that is under way when this device `is_awaited` is given up.
    """

    def check() -> None:
        if is_awaited():
            raise Aborted("others wait for this device")

    def step(indices: list[int]) -> None:
        with saved_bytes(check=check) as sizes:
            learner.step(indices)
        saved.setdefault(len(indices), sum(sizes.values()))

    def time_step(indices: list[int]) -> effects.EffectGenerator[tuple[int, float]]:
        check()
        return len(indices), (yield from _timed(partial(step, indices), len(indices)))[1]

    timings: list[tuple[int, float]] = []
    with suppress(Aborted):
        for indices in batches:
            timings += [(yield from time_step(indices))]
        (small, small_s), (large, large_s) = timings[0], timings[-1]
        if STEP_TOLERANCE * small_s * large / small < large_s < MAX_REPEATED_S:
            timings[-1] = min(timings[-1], (yield from time_step(batches[-1])))
    return timings


def _timed(run: Callable[[], T], size: int) -> effects.EffectGenerator[tuple[T, float]]:
    """The value of a computation on so many samples, and its seconds."""
    began_s = yield effects.Now()
    value = yield effects.Compute(run, (size,))
    return value, max(MIN_STEP_S, (yield effects.Now()) - began_s)


def _random_indices(learner: ModelLearner, rng: np.random.Generator, size: int) -> list[int]:
    return sample_order_of(learner.task, seed=0).random_indices(rng, size)


def _estimate_by_shapes(
    learner: ModelLearner, filling_size: int
) -> tuple[tuple[float, float] | None, str]:
    """The memory of a step by its shapes, as (fixed, per sample); or why it is unknown.

    `filling_size` is the batch whose saved tensors alone would fill the memory.
    """
    # Rarely needed, and slow to load.
    from coterie.agents.profiling.step_memory import failure_text, step_bytes

    try:
        fixed, per_sample = step_bytes(learner, (max(2, filling_size // 4), max(4, filling_size)))
        return (fixed, OVERHEAD_FACTOR * per_sample), ""
    except Exception as error:  # of user code, or of torch's private modules
        return None, failure_text(error)


def fitting_fraction(learner: ModelLearner, batch: int, free_bytes: float) -> float:
    """The part of a batch that fits into memory after the whole did not; 0 if that is unknown."""
    held_bytes = sum(map(num_bytes, learner.model.parameters()))
    estimate, _ = _estimate_by_shapes(learner, batch)
    if estimate is None:
        return 0.0
    num_fitting = _max_fitting_batch(estimate, free_bytes + held_bytes)
    return num_fitting / batch if num_fitting < batch else 0.0


def _max_fitting_batch(estimate: tuple[float, float], free_bytes: float) -> int:
    fixed_bytes, per_sample = estimate
    return max(1, int((MAX_MEMORY_FRACTION * free_bytes - fixed_bytes) / max(1.0, per_sample)))


def _fitting_sizes(
    sizes: Sequence[int], estimate: tuple[float, float] | None, free_bytes: float
) -> list[int]:
    """The sizes that fit into memory; the largest possible one in place of those that do not."""
    if estimate is None:
        return sorted(sizes)
    max_size = _max_fitting_batch(estimate, free_bytes)
    return sorted({min(size, max_size) for size in sizes})


def _measure_saved(learner: ModelLearner, indices: list[int]) -> int:
    """The bytes that a step saves for the backward pass; also the warm-up before timing."""
    with saved_bytes() as sizes:
        learner.backward(indices)
    return sum(sizes.values())


def probe_links(own_name: str, membership: Membership) -> effects.EffectGenerator[LinkMeasurements]:
    """Measure the link to each other member: small messages for latency, large for bandwidth."""
    links = []
    for a, b in combinations(membership.members, 2):
        if own_name not in (a, b):
            continue
        peer = b if own_name == a else a
        pings = []
        for _ in range(NUM_PINGS):
            pings.append((yield from _round_trip_s(own_name == a, peer, torch.zeros(1))))
        timed = yield from _time_transfers(own_name == a, peer)
        if own_name == a:
            latency_s = min(pings) / 2  # longer ones waited for a processor
            links.append((peer, latency_s, bandwidth_bytes_per_s(latency_s, timed)))
    return LinkMeasurements(group_version=membership.version, links=tuple(links))


def bandwidth_bytes_per_s(latency_s: float, timed: Sequence[tuple[int, float]]) -> float:
    """Bytes per second of a link, from (bytes, round-trip seconds) in ascending order.

    Traffic shaping lets the first bytes pass at once, so the time that the last bytes added is more
    accurate, unless a processor was slow to receive the smaller message.

    >>> bandwidth_bytes_per_s(0.5, [(100, 1.0), (1_100, 3.0)])
    1000.0
    """
    most_bytes, seconds = timed[-1]
    whole_per_s = most_bytes / max(seconds / 2 - latency_s, 1e-6)
    if len(timed) == 1:
        return whole_per_s
    fewer_bytes, sooner_s = timed[-2]
    return min(whole_per_s, (most_bytes - fewer_bytes) / max((seconds - sooner_s) / 2, 1e-6))


def _time_transfers(
    is_initiator: bool, peer: str
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Bytes sent to a peer and back, and the seconds; few bytes suffice on a slow link."""
    timed: list[tuple[int, float]] = []
    for probe_bytes in PROBE_SIZES_BYTES:
        vector = torch.zeros(probe_bytes // 4)
        seconds = yield from _round_trip_s(is_initiator, peer, vector)
        timed.append((probe_bytes, seconds))
        is_slow = torch.tensor([seconds > (SLOW_TRIP_S if len(timed) > 1 else VERY_SLOW_TRIP_S)])
        if is_initiator:
            yield effects.SendTensor(peer, is_slow)
        else:
            is_slow = yield effects.ReceiveTensor(peer, is_slow)
        if bool(is_slow):
            return timed
    retry_s = yield from _round_trip_s(is_initiator, peer, vector)
    return [*timed[:-1], (probe_bytes, min(seconds, retry_s))]


def _round_trip_s(
    is_initiator: bool, peer: str, vector_N: Tensor
) -> effects.EffectGenerator[float]:
    began_s = yield effects.Now()
    if is_initiator:
        yield effects.SendTensor(peer, vector_N)
        yield effects.ReceiveTensor(peer, vector_N.clone())
    else:
        yield effects.ReceiveTensor(peer, vector_N.clone())
        yield effects.SendTensor(peer, vector_N)
    return float((yield effects.Now()) - began_s)
