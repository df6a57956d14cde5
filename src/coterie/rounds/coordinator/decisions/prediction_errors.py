"""Compares the agents' reports with the planner's estimates, so that later predictions improve."""

from __future__ import annotations

import math
from dataclasses import replace

from coterie.cluster.transport.control.messages import RoundReport
from coterie.planner.cost.goodput import predict
from coterie.planner.cost.round_errors import STEPS, round_kind
from coterie.planner.cost.throughput import Throughput
from coterie.rounds.coordinator.decisions.quality_limits import is_plan_held_back
from coterie.rounds.coordinator.state.run_state import Run

MIN_INTERVAL_S, MIN_ROUNDS = 1.0, 3  # of an interval whose duration is compared


def record_fluctuation(run: Run, name: str, report: RoundReport) -> None:
    """Record how far a report's steps deviate from the agent's estimated speed."""
    member = run.membership.members.get(name)
    strategy = run.planning.strategy
    if member is None or member.device is None or strategy is None or strategy.worker_grouping:
        return
    device = member.device
    expected_s = report.num_steps * device.overhead_s + report.num_samples * device.per_sample_s
    if expected_s > 0 and 0 < (ratio := report.compute_s / expected_s) < math.inf:
        run.measurements.fluctuation.add(name, ratio, report.cohort)
        run.measurements.prediction_errors.add_work(
            name, report.num_steps, report.num_samples, report.compute_s
        )


def record_prediction_error(run: Run) -> None:
    """Compare the plan's recent throughput with its prediction. Call it before estimates change.

    The error of the step times is recorded separately. Otherwise, machines that slow down would
    make the current kind of round look worse than the others.
    """
    measurements = run.measurements
    plan = run.planning.plan
    strategy = run.planning.strategy
    if plan is None or strategy is None or run.layout is None:
        return
    if not run.rounds.exchanges_together:  # The group has no common round to compare.
        return
    number = measurements.throughput.decision
    now = measurements.throughput.by_decision[number]
    before = measurements.compared_throughput.get(number, Throughput())
    seconds = (now.seconds - now.evaluation_s) - (before.seconds - before.evaluation_s)
    num_samples = now.num_samples - before.num_samples
    if seconds < MIN_INTERVAL_S or now.num_rounds - before.num_rounds < MIN_ROUNDS:
        return
    measurements.compared_throughput = {number: replace(now)}
    world = run.world.subset(tuple(plan.shares))
    errors = measurements.prediction_errors
    # Reports leave out the waits for samples, which the planner's devices include.
    own = tuple(run.membership.members[each.name].device or each for each in world.devices)
    ratio = errors.step_ratio(replace(world, devices=own))
    errors.begin_interval()
    devices = tuple(
        replace(each, overhead_s=ratio * each.overhead_s, per_sample_s=ratio * each.per_sample_s)
        for each in world.devices
    )
    follows_plan = not (run.batch_division and run.batch_division.cuts == "untested")
    follows_plan &= not (run.is_data_arriving or is_plan_held_back(run))
    if follows_plan and num_samples > 0 and len(devices) == len(plan.shares):
        world = replace(world, devices=devices, time_factors=())
        predicted_per_s = predict(world, run.layout, strategy, plan.shares).throughput_per_s
        errors.add(round_kind(strategy, len(devices)), seconds * predicted_per_s / num_samples)
        errors.add(STEPS, ratio)
