"""Updates the estimated step time of a device from its member's reports."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from coterie.coordinator.state.agents import AgentRecord
from coterie.planner.cost.online_regression import OnlineRegression
from coterie.planner.cost.speed_update import (
    JUMP_LOG_RATIO,
    is_jump,
    observe_step,
    rescale,
    step_time_regression,
    with_step_times,
)
from coterie.planner.cost.throughput import MemberTimings

MIN_REPORTS = 3  # before the estimates are updated
NUM_AGREEING = 2  # measurements in a row that make a sudden change certain
MAX_NOISE_LOG_RATIO = 0.99 * JUMP_LOG_RATIO
NOISE_SMOOTHING = 0.2  # of the noise of step times, with each update
OBSERVATION_S = 2.0  # of steps, which count as one observation of a member's speed
MAX_OBSERVATIONS = 8  # in one update: little of the old estimate is left after these


def update_step_time(member: AgentRecord, timings: MemberTimings) -> float | None:
    """Learn a member's step time: a sudden change at once, other differences gradually.

    Returns the log ratio of this measurement to the one before, where they can be compared.
    """
    assert member.device is not None
    model, change = _step_time_model(member, timings), None
    if has_step_time_jumped(member, timings):
        steps = timings.latest_steps(NUM_AGREEING)
        factor = fmean(step_s / model.predict(batch) for batch, step_s in steps)
        model = rescale(model, timings.batch, factor * model.predict(timings.batch))
        member.last_log_error = None
    else:
        log_error = math.log(timings.step_s / model.predict(timings.batch))
        if timings.num_reports >= NUM_AGREEING:  # a large error that does not last is noise
            log_error = max(-MAX_NOISE_LOG_RATIO, min(MAX_NOISE_LOG_RATIO, log_error))
        step_s = model.predict(timings.batch) * math.exp(log_error)
        for _ in range(max(1, num_observations(member, timings))):
            model = observe_step(model, timings.batch, step_s)
        if member.last_log_error is not None:
            change = log_error - member.last_log_error
        member.last_log_error = math.log(step_s / model.predict(timings.batch))
    member.step_time_model, member.device = model, with_step_times(member.device, model)
    return change


def update_noise(changes: Sequence[tuple[AgentRecord, float]]) -> None:
    """By how members' successive measurements differ, beyond a change that all have in common.

    That one changes no shares, as where agents share a machine whose speed drifts.
    """
    num = len(changes)
    common = fmean(change for _, change in changes) if num > 1 else 0.0
    deviations = math.sqrt(2 * (num - 1) / num if num > 1 else 2)  # of the rest, for a noise of 1
    for member, change in changes:
        noise = min(MAX_NOISE_LOG_RATIO, abs(change - common) / deviations)
        member.step_time_noise += NOISE_SMOOTHING * (noise - member.step_time_noise)


def num_observations(member: AgentRecord, timings: MemberTimings) -> int:
    """How often timings count, by their duration: long rounds bring few reports, but exact ones.

    0 for those that may be noise: few steps, or an outlier.
    """
    if member.device is None or timings.num_steps < NUM_AGREEING:
        return 0
    if is_last_an_outlier(member, timings):
        return 0
    # Steps that took longer than expected are no better evidence for it.
    step_s = min(timings.step_s, _step_time_model(member, timings).predict(timings.batch))
    num = timings.num_steps * step_s / OBSERVATION_S
    return min(round(num), timings.num_steps, MAX_OBSERVATIONS) if num >= 1 else 0


def _step_time_model(member: AgentRecord, timings: MemberTimings) -> OnlineRegression:
    assert member.device is not None
    return member.step_time_model or step_time_regression(member.device, timings.batch)


def is_last_an_outlier(member: AgentRecord, timings: MemberTimings) -> bool:
    """Whether the last step took a very different time than predicted."""
    ((batch, step_s),) = timings.latest_steps(1)
    return is_jump(step_s, _step_time_model(member, timings).predict(batch))


def has_step_time_jumped(member: AgentRecord, timings: MemberTimings) -> bool:
    """Whether the last two measurements agree on a sudden change; a single one may be noise."""
    if member.device is None:
        return False
    model = _step_time_model(member, timings)
    steps = timings.latest_steps(NUM_AGREEING)
    return is_consistent_jump([(step_s, model.predict(batch)) for batch, step_s in steps])


def is_consistent_jump(measured: Sequence[tuple[float, float]]) -> bool:
    """Whether pairs of measured and predicted seconds all differ much, by a similar factor.

    >>> is_consistent_jump([(3.0, 1.0), (3.1, 1.0)]), is_consistent_jump([(3.0, 1.0), (1.0, 1.0)])
    (True, False)
    """
    ratios = [math.log(seconds / expected_s) for seconds, expected_s in measured]
    do_agree = max(ratios) - min(ratios) < JUMP_LOG_RATIO / 2
    are_far_off = min(map(abs, ratios)) > JUMP_LOG_RATIO
    return len(ratios) == NUM_AGREEING and do_agree and are_far_off
