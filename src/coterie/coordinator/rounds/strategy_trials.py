"""Tries another strategy for a few rounds, where predictions cannot tell which one is better."""

from __future__ import annotations

from coterie.coordinator.decisions.preferences import MIN_CHANGE_GAIN
from coterie.coordinator.decisions.replanning import (
    decide_plan,
    is_everyone_working,
    plannable_world,
    track_efficiency,
)
from coterie.coordinator.rounds.regroup import match_group_to_plan
from coterie.coordinator.rounds.schedule import BLOCK_S, drain_rounds, train_for
from coterie.coordinator.state.planning import uses_server
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps
from coterie.planner.cost.goodput import predict
from coterie.planner.cost.speed_update import is_jump
from coterie.planner.cost.throughput import Throughput
from coterie.runs import events
from coterie.sync.parser import parse
from coterie.world import Option

MAX_TRIAL_FRACTION = 0.03  # of the time that trials may take
MIN_TRIAL_ROUNDS = 4  # of which the first is not timed
MIN_TRIAL_S = 1.5
LATEST_TRIAL_FRACTION = 0.9  # of the run: afterwards a trial cannot pay
TRIAL_DECISION = 0  # numbers of decisions begin at 1


def find_alternative(run: Run) -> Option | None:
    """An option that is worth a trial now, if there is time for one."""
    planning = run.planning
    is_barred = planning.requested_strategy or run.job.deterministic or planning.is_asynchronous
    if is_barred or run.is_interrupted or planning.plan is None or not planning.decisions:
        return None
    if run.fraction() > LATEST_TRIAL_FRACTION:
        return None
    plan, decision = planning.plan, planning.decisions[-1]
    current_per_s = run.measurements.throughput.by_decision[decision.number].samples_per_s
    if not current_per_s or is_jump(current_per_s, plan.throughput_per_s):
        return None  # predictions must be right first
    options = [
        option
        for option in decision.rejected
        if option.shares.keys() == plan.shares.keys()
        and not option.refused
        and not parse(option.strategy).exchange.asynchronous
        and uses_server(parse(option.strategy)) == run.membership.server.is_used
        and _is_affordable(run, option)
    ]
    if not options or not is_everyone_working(run):
        return None
    return run.measurements.bandit.choose_trial(options, plan, run.now_s)


def run_trial(run: Run, option: Option) -> Steps:
    """Train by an option for a few rounds, which count, and adopt it if it did better."""
    planning, measurements = run.planning, run.measurements
    assert planning.plan is not None
    plan, began_s = planning.plan, run.now_s
    yield from drain_rounds(run)
    if not run.is_interrupted:
        planning.plan = option
        yield from match_group_to_plan(run)
        measurements.throughput.begin("trial", TRIAL_DECISION)
        track_efficiency(run)
        yield from train_for(
            run, option.shares, max(MIN_TRIAL_S, MIN_TRIAL_ROUNDS * option.round_s)
        )
        planning.plan = plan
        track_efficiency(run)
        yield from match_group_to_plan(run)
    flow = measurements.throughput.by_decision.pop(TRIAL_DECISION, Throughput())
    measurements.total_trial_s += run.now_s - began_s
    measurements.member_timings.clear()
    number = planning.decisions[-1].number
    measurements.throughput.begin("ours" if is_everyone_working(run) else "fewer", number)
    current = measurements.throughput.by_decision[number]
    if run.membership.is_aborted or not flow.samples_per_s or not current.samples_per_s:
        return
    gain = _record_gain(run, option, flow.samples_per_s, current.samples_per_s)
    if gain > MIN_CHANGE_GAIN and not run.stop_reason:
        decide_plan(run, f"{option.strategy} did better in a trial")
        yield from match_group_to_plan(run)


def _record_gain(run: Run, option: Option, trial_per_s: float, current_per_s: float) -> float:
    """Learn from a trial; returns how much more goodput the option brought than the plan."""
    plan, bandit = run.planning.plan, run.measurements.bandit
    assert plan is not None
    # An error that both predictions share, as of devices and links, is no merit of either.
    shared_error = (
        current_per_s / plan.throughput_per_s / bandit.correction(plan.strategy, run.now_s)
    )
    predicted_per_s = option.throughput_per_s * shared_error
    bandit.record_trial(option.strategy, trial_per_s, predicted_per_s, run.now_s)
    goodput_ratio = (
        trial_per_s * _efficiency(run, option) / (current_per_s * _efficiency(run, plan))
    )
    gain = goodput_ratio - 1
    run.outbox.log(
        events.Trial(
            decision=run.planning.decisions[-1].number,
            strategy=option.strategy,
            predicted_per_s=option.throughput_per_s,
            achieved_per_s=trial_per_s,
            gain=gain,
            seconds=run.measurements.total_trial_s,
            text=(
                f"{option.strategy}: {trial_per_s:,.0f} samples/s, "
                f"{option.throughput_per_s:,.0f} predicted; {abs(gain):.0%} "
                f"{'more' if gain > 0 else 'less'} goodput than the present strategy"
            ),
        )
    )
    return gain


def _efficiency(run: Run, option: Option) -> float:
    """The statistical efficiency as estimated now, with the losses of the trial."""
    assert run.layout is not None
    strategy = parse(option.strategy)
    return predict(plannable_world(run), run.layout, strategy, option.shares).efficiency


def _is_affordable(run: Run, option: Option) -> bool:
    assert run.planning.plan is not None
    # Issued blocks must end before and after the trial.
    drain_s = 2 * max(BLOCK_S, run.planning.plan.round_s) + 2 * max(BLOCK_S, option.round_s)
    trial_s = max(MIN_TRIAL_S, MIN_TRIAL_ROUNDS * option.round_s)
    cost_s = trial_s + drain_s + _state_sync_s(run, option)
    return run.measurements.total_trial_s + cost_s <= MAX_TRIAL_FRACTION * run.elapsed_s


def _state_sync_s(run: Run, option: Option) -> float:
    """Seconds to copy parameters and two moments of each, where gradients are shared from now on.

    One member sends them to the others in turn, at the speed of the slowest link.
    """
    strategy = run.planning.strategy
    assert strategy is not None
    assert run.layout is not None
    if parse(option.strategy).has_local_steps == strategy.has_local_steps:
        return 0.0
    links = run.world.subset(tuple(option.shares)).links
    min_bytes_per_s = min((link.bytes_per_s for link in links), default=float("inf"))
    return (len(option.shares) - 1) * 12 * run.layout.size / min_bytes_per_s
