"""Measures the speed and memory of an agent's steps."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from statistics import fmean, median

import numpy as np
import torch

from coterie.cluster.transport.control.messages import ProbeSteps, StepProfile
from coterie.errors import Aborted
from coterie.llm.models.compact_state import is_compact
from coterie.model_split import SAVED_STATE_VALUES
from coterie.rounds.agents.frozen_weights import describe_frozen, frozen_weights
from coterie.rounds.agents.profiling.layer_costs import measure_layers
from coterie.rounds.agents.profiling.remembered import StepRecords, StepTimes, recall, remember
from coterie.rounds.agents.profiling.tensors import num_bytes, saved_bytes
from coterie.rounds.agents.runtime import effects
from coterie.tasks.type_checks import is_language_model
from coterie.training.learner import ModelLearner
from coterie.training.sample_order import sample_order_of

MAX_PROBE_S = 5.0  # if the minimum of steps takes longer, each size is timed once
MAX_STEP_S = 1.5  # the target for such a single step
MIN_SIZE_RATIO = 4  # closer batch sizes say little about the time per sample
MAX_REPEATED_S = 6.0  # longer steps are not repeated, even if they look like outliers
MAX_AWAITED_S = 2.0  # while others wait, a longer warm step is extrapolated from its beginning
MAX_SHORT_S = 0.5  # a shorter small step is timed twice, unless it equals the first pass
STEP_TOLERANCE = 1.1  # a larger batch may be this much slower per sample
MIN_STEP_S = 1e-9  # clocks may not resolve shorter steps
MIN_SIMULATOR_STEP_S = 1e-3  # leaves time for the policy and its updates
MIN_STEPS = 3
MAX_STEPS = 50
STEADY_FRACTION = 0.25  # steady steps are timed for only this fraction of the probe
STEADY_TOLERANCE = 0.05  # between mean and median; the pauses of a CPU quota exceed it
UNCHECKED_FRACTION = 0.25  # of free memory: larger steps are estimated before they are tried
OVERHEAD_FACTOR = 1.5  # measured: process memory over that of samples, for kernels and allocators
MAX_MEMORY_FRACTION = 0.8  # of free memory, for trying steps
CHECK_WIDTH, NUM_CHECK_PRODUCTS = 512, 20  # about 0.1 s on one core
SMALL_WIDTH = 256  # whose products fit beside any model


@dataclass(frozen=True)
class Effort:
    """How much time a measurement may take."""

    max_probe_s: float = MAX_PROBE_S
    max_sample_s: float = MAX_STEP_S  # If one micro-batch takes longer, nothing else is timed.
    max_step_s: float = MAX_STEP_S
    recalls: bool = False  # whether an earlier run's record may replace the timing
    predicts: bool = False  # whether a count of operations may replace a slow micro-batch


THOROUGH = Effort()


def probe_steps(
    learner: ModelLearner,
    probe: ProbeSteps,
    free_bytes: float = math.inf,
    is_awaited: Callable[[], bool] = lambda: False,
    effort: Effort = THOROUGH,
    records: StepRecords | None = None,
) -> effects.EffectGenerator[StepProfile]:
    """Time training steps at each batch size, on a scratch copy of the learner.

    Times are wall-clock times, so CPU quotas are included. Memory is measured as what autograd
    saves. If the largest batch might not fit into `free_bytes`, memory is first estimated from
    shapes, and batches that do not fit are not tried. Slow models are timed less often and on
    smaller batches. Once `is_awaited` says that other agents are waiting, only one small step is
    timed. The first pass is not reported, because it can be many times slower than later ones.
    If the probe has another agent's memory, no step is taken unless the memory requires it.
    """
    if not learner.allows_trials:
        return (yield from _guess_profile(learner, probe))
    large = max(probe.batch_sizes)
    if probe.like_bytes and (
        memory := (yield from _memory_like(learner, large, probe.like_bytes, free_bytes))
    ):
        return _profile(learner, (), memory)
    trial = _Trial(learner, probe, effort, is_awaited)
    if learner.accumulating_task is None:
        check_s = yield from trial.warm_up()
    else:  # Even one sample takes long, and the task itself keeps within the free memory.
        is_checked = records is not None or effort.predicts
        check = _time_products(learner.setup.device, CHECK_WIDTH)
        check_s = (yield from check) if is_checked else MIN_STEP_S
    small_bytes = trial.saved.get(trial.small, 0)
    largest_bytes = small_bytes / trial.small * large  # parameters count in it
    estimate, warning = yield from _estimate_memory(learner, large, largest_bytes, free_bytes)
    sizes = _fitting_sizes(probe.batch_sizes, estimate, free_bytes)
    path = records.path(learner, sizes, probe.cuts, small_bytes) if records else None
    times = recall(path, check_s) if path and effort.recalls else None
    times = times or trial.predict(check_s)
    if times is None:
        times = yield from trial.measure(sizes, check_s)
        if path and not trial.is_cut_short:
            remember(path, times)
    by_activations = _held_bytes(learner), _sample_bytes(times.saved_bytes)
    profile = _profile(learner, times.timings, estimate or by_activations, warning)
    return profile.model_copy(update={"chain": times.chain})


def simulator_profile(learner: ModelLearner, probe: ProbeSteps, step_s: float) -> StepProfile:
    """Estimate rollouts from a simulator's latest step. Real rollouts soon correct the times."""
    timings = tuple((size, size * max(step_s, MIN_SIMULATOR_STEP_S)) for size in probe.batch_sizes)
    return _profile(learner, timings, (_held_bytes(learner), 0.0))


def _profile(
    learner: ModelLearner,
    timings: tuple[tuple[int, float], ...],
    memory: tuple[float, float],
    warning: str = "",
) -> StepProfile:
    return StepProfile(
        timings=timings,
        fixed_bytes=int(memory[0]),
        bytes_per_sample=memory[1],
        warning=warning,
        frozen_digest=describe_frozen(learner).digest,
        frozen_bytes=sum(map(num_bytes, frozen_weights(learner).values())),
    )


def _memory_like(
    learner: ModelLearner, batch: int, like_bytes: tuple[int, float], free_bytes: float
) -> effects.EffectGenerator[tuple[float, float] | None]:
    """Return a step's fixed and per-sample memory without taking a step, or None if it is unknown.

    Another agent's figures are adopted only if the batch then fits by a wide margin.
    """
    held_bytes = _held_bytes(learner)
    fixed_bytes = max(held_bytes, like_bytes[0])
    added_bytes = fixed_bytes - held_bytes + batch * like_bytes[1]
    estimate, warning = yield from _estimate_memory(learner, batch, added_bytes, free_bytes)
    return estimate or (None if warning else (fixed_bytes, like_bytes[1]))


def _guess_profile(
    learner: ModelLearner, probe: ProbeSteps
) -> effects.EffectGenerator[StepProfile]:
    """Estimate steps from the model's size, without a copy. Real steps soon correct the times."""
    check_s = yield from _time_products(learner.setup.device, SMALL_WIDTH)
    sample_s = max(MIN_STEP_S, _counted_sample_s(learner, check_s, SMALL_WIDTH))
    estimate = (0.0, 0.0)
    warning = ""
    large = max(probe.batch_sizes)
    if not learner.setup.is_alone:  # Otherwise no other agent could take any samples.
        estimate = _held_bytes(learner), 0.0
        if learner.accumulating_task is None:
            found, warning = yield effects.Compute(lambda: _estimate_by_shapes(learner, large), ())
            estimate = found or estimate
    timings = tuple((size, size * sample_s) for size in probe.batch_sizes)
    return _profile(learner, timings, estimate, warning)


def _counted_sample_s(learner: ModelLearner, check_s: float, width: int) -> float:
    """Return the time of a sample's multiplications, at the speed of `_time_products`."""
    # A weight is multiplied in both passes, and once more for its own gradient.
    per_token = sum(p.numel() * (2 + p.requires_grad) for p in learner.model.parameters())
    multiplication_s = check_s / (NUM_CHECK_PRODUCTS * width**3)
    return fmean(learner.sample_costs or [1]) * per_token * multiplication_s


class _Trial:
    """Times steps on a scratch copy, which is created only if it is needed."""

    def __init__(
        self,
        learner: ModelLearner,
        probe: ProbeSteps,
        effort: Effort,
        is_awaited: Callable[[], bool],
    ) -> None:
        self._learner = learner
        self._probe = probe
        self._effort = effort
        self._is_awaited = is_awaited
        self._draw = partial(_random_indices, learner, np.random.default_rng(0))
        self.small = min(probe.batch_sizes) if learner.accumulating_task is None else 1
        self.saved: dict[int, int] = {}  # bytes by batch size
        self.is_cut_short = False
        self._num_accesses = 0  # how often one pass saves or uses a tensor

    def warm_up(self) -> effects.EffectGenerator[float]:
        """Compute the gradient of a small batch unless that is done, and return its seconds."""
        if not self.saved:
            self._scratch = self._learner.scratch_copy()
            if wait := self._learner.inputs.await_samples:  # The clock stands still in this wait.
                self._scratch.inputs.await_samples = wait
            measure = partial(_measure_saved, self._scratch, self._draw(self.small), self._count)
            self.saved[self.small], self._warm_up_s = yield from _timed(measure, self.small)
        return self._warm_up_s

    def _count(self) -> None:
        self._num_accesses += 1

    def predict(self, check_s: float) -> StepTimes | None:
        """Estimate a language model's time per example from its size and the device's speed.

        This holds for float32 on a CPU. Such small products would leave most of a GPU idle.
        """
        learner = self._learner
        task = self._learner.task
        if not (self._effort.predicts and is_language_model(task)) or self._probe.cuts:
            return None
        if learner.setup.device != "cpu" or task.dtype != torch.float32:
            return None
        sample_s = _counted_sample_s(learner, check_s, CHECK_WIDTH)
        if sample_s <= self._effort.max_sample_s:
            return None
        return StepTimes(timings=((1, sample_s),), saved_bytes={1: 0}, chain=(), check_s=check_s)

    def measure(self, sizes: Sequence[int], check_s: float) -> effects.EffectGenerator[StepTimes]:
        """Time steps of these sizes, and the model's layers."""
        warm_up_s = yield from self.warm_up()
        scratch = self._scratch
        probe = self._probe
        effort = self._effort
        saved = self.saved
        timings: list[tuple[int, float]] = []
        sample_s = warm_up_s / self.small
        is_slow = scratch.collector is None and _is_slow(sample_s, sizes, probe.seconds, effort)
        if is_slow:
            yield from _start_optimizer(scratch)
            if _is_small_batch_enough(self._learner, warm_up_s, effort):
                timings = yield from _time_small_batch(scratch, self._draw(self.small))
            else:
                timings = yield from self._time_if_slow(sizes)
                is_slow = bool(timings)
        for size in () if is_slow else sizes:
            timings += yield from _time_steps(scratch, self._draw(size), saved, probe.seconds)
        skips_layers = is_slow and not probe.cuts and self._is_awaited()  # others measure them
        layers = measure_layers(scratch, self._draw(self.small), probe.cuts, is_slow)
        chain = () if skips_layers else (yield from layers)
        return StepTimes(timings=tuple(timings), saved_bytes=saved, chain=chain, check_s=check_s)

    def _time_if_slow(
        self, sizes: Sequence[int]
    ) -> effects.EffectGenerator[list[tuple[int, float]]]:
        """Time single steps, or return no timings if only the first pass was slow."""
        small = min(sizes)
        small_s = yield from self._time_warm_step(small)
        sample_s = small_s / small
        if not (self._is_awaited() or _is_slow(sample_s, sizes, self._probe.seconds, self._effort)):
            return []
        sizes = _affordable_sizes(sizes, sample_s, self._effort.max_step_s)
        batches = [self._draw(size) for size in sizes]
        timings = yield from _time_long_steps(
            self._scratch, batches, small_s, self.saved, self._is_awaited
        )
        is_confirmed = 1 / STEP_TOLERANCE < small_s / self._warm_up_s < STEP_TOLERANCE
        if timings[1:] and small_s < MAX_SHORT_S and not (is_confirmed or self._is_awaited()):
            # Its noise would pass for the step's overhead.
            timings[0] = small, min(small_s, (yield from self._time_warm_step(small)))
        self.is_cut_short = self._is_awaited()
        return timings

    def _time_warm_step(self, size: int) -> effects.EffectGenerator[float]:
        """Return the seconds of one step, for which others wait at most about `MAX_AWAITED_S`."""
        indices = self._draw(size)
        deadline_s = time.monotonic() + MAX_AWAITED_S
        num_accesses = 0

        def check() -> None:
            nonlocal num_accesses
            num_accesses += 1
            if time.monotonic() > deadline_s and self._is_awaited():
                raise Aborted("others wait for this device")

        def try_step() -> bool:
            with suppress(Aborted):
                _checked_step(self._scratch, indices, self.saved, check)
                return True
            return False

        is_whole, step_s = yield from _timed(try_step, size)
        if is_whole:
            return step_s
        # Layers differ in cost, so the extrapolation needs the first pass as an upper bound.
        pass_s = min(step_s * self._num_accesses / max(1, num_accesses), self._warm_up_s)
        return max(step_s, pass_s * size / self.small)


def _time_products(device: str, width: int) -> effects.EffectGenerator[float]:
    """Time a fixed number of matrix products, which shows whether a device's speed has changed."""
    matrix = torch.ones(width, width, device=device)
    matrix @= matrix  # The first product also loads the kernel.

    def multiply() -> float:
        return sum(float((matrix @ matrix)[0, 0]) for _ in range(NUM_CHECK_PRODUCTS))

    return (yield from _timed(multiply, 0))[1]


def _estimate_memory(
    learner: ModelLearner, batch: int, max_saved_bytes: float, free_bytes: float
) -> effects.EffectGenerator[tuple[tuple[float, float] | None, str]]:
    """Return a step's fixed and per-sample memory unless `batch` surely fits, and any warning."""
    held_bytes = _held_bytes(learner)
    if learner.accumulating_task is not None:  # it fits its micro-batches into the free memory
        return (held_bytes, 0.0), ""
    if held_bytes + max_saved_bytes <= UNCHECKED_FRACTION * free_bytes:
        return None, ""
    filling_size = int(free_bytes / max(1, max_saved_bytes / batch))
    estimate, warning = yield effects.Compute(
        lambda: _estimate_by_shapes(learner, filling_size), ()
    )
    return estimate, warning


def _sample_bytes(saved: Mapping[int, int]) -> float:
    """Return the saved bytes per additional sample, or an upper bound if one size was tried.

    >>> _sample_bytes({2: 120, 4: 140}), _sample_bytes({2: 120})
    (10.0, 60.0)
    """
    small = min(saved)
    large = max(saved)
    if small == large:
        return saved[small] / small
    return max(0.0, (saved[large] - saved[small]) / (large - small))


def _held_bytes(learner: ModelLearner) -> int:
    """Estimate the bytes of the parameters, their gradients and the optimizer's state."""
    parameters = [*learner.model.parameters()]
    spared_bytes = SAVED_STATE_VALUES * sum(map(num_bytes, filter(is_compact, parameters)))
    plain_bytes = sum(num_bytes(p) * (4 if p.requires_grad else 1) for p in parameters)
    return plain_bytes - int(spared_bytes)


def _is_slow(
    sample_s: float, sizes: Sequence[int], seconds: float, effort: Effort = THOROUGH
) -> bool:
    """Return whether several steps of each size would delay the run, given a high `sample_s`.

    >>> _is_slow(0.01, (8, 64), 0.6), _is_slow(0.3, (2, 12), 0.6)
    (False, True)
    """
    return MIN_STEPS * sample_s * sum(sizes) > effort.max_probe_s + len(sizes) * seconds


def _is_small_batch_enough(learner: ModelLearner, warm_up_s: float, effort: Effort) -> bool:
    """Return whether a small batch predicts the time of a slow step.

    It does for steps that consist of micro-batches, and for images that each keep a CPU busy. The
    warm-up does not, because it can take twice as long as later passes.
    """
    has_images = getattr(learner.task, "reads_images", False) and learner.setup.device == "cpu"
    return (has_images or learner.accumulating_task is not None) and warm_up_s > effort.max_sample_s


def _affordable_sizes(
    sizes: Sequence[int], sample_s: float, max_step_s: float = MAX_STEP_S
) -> list[int]:
    """Choose batch sizes with short steps that differ enough to give the time per sample.

    >>> _affordable_sizes((2, 12), 0.15), _affordable_sizes((2, 12), 5.0)
    ([2, 10], [2, 8])
    """
    limit = max(MIN_SIZE_RATIO * min(sizes), int(max_step_s / sample_s))
    return sorted({min(size, limit) for size in sizes})


def _time_steps(
    learner: ModelLearner, indices: list[int], saved: dict[int, int], seconds: float
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Time steps on these samples for about `seconds`, and record their memory in `saved`."""
    size = len(indices)
    if size not in saved:
        saved[size] = yield effects.Compute(partial(_measure_saved, learner, indices), (size,))
    steps_s: list[float] = []
    min_steps = 1 if learner.collector else MIN_STEPS  # its step averages many updates
    while len(steps_s) < min_steps or not _are_enough(steps_s, seconds):
        steps_s.append((yield from _timed(partial(learner.step, indices), size))[1])
    return [(size, step_s) for step_s in steps_s]


def _are_enough(steps_s: Sequence[float], seconds: float) -> bool:
    """Return whether there are enough timings. Steady ones end early, since all agents wait.

    >>> _are_enough([0.02] * 8, 0.6), _are_enough([0.02, 0.02, 0.08] * 3, 0.6)
    (True, False)
    """
    is_steady = len(steps_s) >= MIN_STEPS and math.isclose(
        fmean(steps_s), median(steps_s), rel_tol=STEADY_TOLERANCE
    )
    return len(steps_s) >= MAX_STEPS or sum(steps_s) >= seconds * (
        STEADY_FRACTION if is_steady else 1
    )


def _start_optimizer(learner: ModelLearner) -> effects.EffectGenerator[None]:
    """Take one step so that the optimizer allocates its state."""
    if not (learner.needs_closure or learner.optimizer.state):
        yield effects.Compute(learner.optimizer.step, ())


def _time_small_batch(
    learner: ModelLearner, indices: list[int]
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Time one gradient and one optimizer step, and extrapolate to twice the batch size."""
    _, pass_s = yield from _timed(partial(learner.backward, indices), len(indices))
    _, fixed_s = (0, 0) if learner.needs_closure else (yield from _timed(learner.optimizer.step, 0))
    return [(num * len(indices), fixed_s + num * pass_s) for num in (1, 2)]


def _time_long_steps(
    learner: ModelLearner,
    batches: Sequence[list[int]],
    small_s: float,
    saved: dict[int, int],
    is_awaited: Callable[[], bool],
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Return the size and the step time of each batch, and record its memory in `saved`.

    The caller has timed the first batch already, and passes that time as `small_s`.

    A larger step also maps fresh memory, which can take longer than the work itself. It is
    therefore repeated if it was slower per sample than the small step, unless that would take too
    long. A running step is abandoned once other agents are waiting.
    """

    def check() -> None:
        if is_awaited():
            raise Aborted("others wait for this device")

    def time_step(indices: list[int]) -> effects.EffectGenerator[float]:
        check()
        step = partial(_checked_step, learner, indices, saved, check)
        return (yield from _timed(step, len(indices)))[1]

    small = len(batches[0])
    timings = [(small, small_s)]
    with suppress(Aborted):
        for indices in batches[1:]:
            step_s = yield from time_step(indices)
            if STEP_TOLERANCE * small_s * len(indices) / small < step_s < MAX_REPEATED_S:
                step_s = min(step_s, (yield from time_step(indices)))
            timings.append((len(indices), step_s))
    return timings


def _checked_step(
    learner: ModelLearner, indices: list[int], saved: dict[int, int], check: Callable[[], None]
) -> None:
    """Take a step that `check` may abort, and record its memory in `saved`."""
    with saved_bytes(check=check) as sizes:
        learner.step(indices)
    saved.setdefault(len(indices), sum(sizes.values()))


def _timed[T](run: Callable[[], T], size: int) -> effects.EffectGenerator[tuple[T, float]]:
    """Run a computation on `size` samples, and return its value and its seconds."""
    began_s = yield effects.Now()
    value = yield effects.Compute(run, (size,))
    return value, max(MIN_STEP_S, (yield effects.Now()) - began_s)


def _random_indices(learner: ModelLearner, rng: np.random.Generator, size: int) -> list[int]:
    """Draw samples to time. Of samples with known costs, take those closest to the mean."""
    if longest := learner.longest_samples():  # The memory must suffice for any batch.
        return [longest[number % len(longest)] for number in range(size)]
    if costs := learner.sample_costs:  # a few long ones would be mistaken for a step's overhead
        typical = np.argsort(np.abs(np.array(costs) - fmean(costs)), kind="stable")
        return [int(typical[number % len(costs)]) for number in range(size)]
    return sample_order_of(learner.task, seed=0).random_indices(rng, size)


def _estimate_by_shapes(
    learner: ModelLearner, filling_size: int
) -> tuple[tuple[float, float] | None, str]:
    """Estimate a step's fixed and per-sample memory from shapes, or return a warning instead.

    `filling_size` is the batch whose saved tensors alone would fill the memory.
    """
    # Rarely needed, and slow to load.
    from coterie.rounds.agents.profiling.step_memory import failure_text, step_bytes

    try:
        fixed, per_sample = step_bytes(learner, (max(2, filling_size // 4), max(4, filling_size)))
        return (fixed, OVERHEAD_FACTOR * per_sample), ""
    except Exception as error:  # raised by the user's code or by torch's private modules
        return None, failure_text(error)


def fitting_fraction(learner: ModelLearner, batch: int, free_bytes: float) -> float:
    """Estimate which fraction of a batch fits after it ran out of memory, or 0 if unknown."""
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
    """Replace the batch sizes that do not fit into memory with the largest one that does."""
    if estimate is None or math.isinf(free_bytes):
        return sorted(sizes)
    max_size = _max_fitting_batch(estimate, free_bytes)
    return sorted({min(size, max_size) for size in sizes})


def _measure_saved(
    learner: ModelLearner, indices: list[int], check: Callable[[], None] = lambda: None
) -> int:
    """Return the bytes that a step saves for the backward pass. This is also the warm-up."""
    with saved_bytes(check=check) as sizes:
        learner.backward(indices)
    return sum(sizes.values())
