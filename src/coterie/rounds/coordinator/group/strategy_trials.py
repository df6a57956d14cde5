"""Tries another strategy for a few rounds when the predictions are too close to decide."""

from __future__ import annotations

from coterie.planner.cost.goodput import predict
from coterie.planner.cost.speed_update import is_jump
from coterie.planner.cost.throughput import Throughput
from coterie.rounds.coordinator.decisions.preferences import MIN_CHANGE_GAIN
from coterie.rounds.coordinator.decisions.replanning import (
    decide_plan,
    is_everyone_working,
    plannable_world,
    track_efficiency,
)
from coterie.rounds.coordinator.group.regroup import match_group_to_plan
from coterie.rounds.coordinator.group.schedule import BLOCK_S, drain_rounds
from coterie.rounds.coordinator.state.planning import uses_server
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.world import Option

MAX_TRIAL_FRACTION = 0.03  # fraction of the run's time that trials may take
MIN_TRIAL_ROUNDS = 4  # the first round is not timed
MIN_TRIAL_S = 1.5
LATEST_TRIAL_FRACTION = 0.9  # later in the run, a trial cannot pay off
TRIAL_DECISION = 0  # real decisions are numbered from 1


def find_alternative(run: Run) -> Option | None:
    """Return an option that is worth a trial now, or None."""
    planning = run.planning
    if planning.requested_strategy or run.job.deterministic or not run.rounds.allows_trials:
        return None
    if run.is_interrupted or planning.plan is None or not planning.decisions:
        return None
    if run.fraction() > LATEST_TRIAL_FRACTION or run.is_data_arriving:
        return None
    plan = planning.plan
    if len(plan.shares) == 1:  # Another strategy would alter the updates and save no time.
        return None
    decision = planning.decisions[-1]
    current_per_s = run.measurements.throughput.by_decision[decision.number].samples_per_s
    if not current_per_s or is_jump(current_per_s, plan.throughput_per_s):
        return None  # wait until the current plan's prediction is accurate
    options = [
        option
        for option in decision.rejected
        if option.shares.keys() == plan.shares.keys()
        and not option.refused
        and run.rounds_for(parse(option.strategy)).allows_trials
        and uses_server(parse(option.strategy)) == run.membership.server.is_used
        and _is_affordable(run, option)
    ]
    if not options or not is_everyone_working(run):
        return None
    return run.measurements.bandit.choose_trial(options, plan, run.now_s)


def run_trial(run: Run, option: Option) -> Steps:
    """Train with an option for a few rounds, and adopt it if it did better. These rounds count."""
    planning = run.planning
    measurements = run.measurements
    assert planning.plan is not None
    plan = planning.plan
    began_s = run.now_s
    yield from drain_rounds(run)
    if not run.is_interrupted:
        planning.plan = option
        yield from match_group_to_plan(run)
        measurements.throughput.begin("trial", TRIAL_DECISION)
        track_efficiency(run)
        trial_s = max(MIN_TRIAL_S, MIN_TRIAL_ROUNDS * option.round_s)
        yield from run.rounds.train_for(option.shares, trial_s)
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
    """Record a trial's result, and return the option's relative gain in goodput over the plan."""
    plan = run.planning.plan
    bandit = run.measurements.bandit
    assert plan is not None
    # Remove the error that both predictions share, such as that of device and link speeds.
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
                f"{option.strategy} reached {trial_per_s:,.0f} samples/s "
                f"({option.throughput_per_s:,.0f} predicted), and {abs(gain):.0%} "
                f"{'more' if gain > 0 else 'less'} goodput than the current strategy"
            ),
        )
    )
    return gain


def _efficiency(run: Run, option: Option) -> float:
    """Return an option's current statistical efficiency, which includes the trial's losses."""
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
    """Estimate the time to equalize optimizer states when a trial toggles local steps.

    One agent sends the parameters and two moments to each of the others, over the slowest link.
    """
    strategy = run.planning.strategy
    assert strategy is not None
    assert run.layout is not None
    if parse(option.strategy).has_local_steps == strategy.has_local_steps:
        return 0.0
    links = run.world.subset(tuple(option.shares)).links
    min_bytes_per_s = min((link.bytes_per_s for link in links), default=float("inf"))
    return (len(option.shares) - 1) * 12 * run.layout.size / min_bytes_per_s
