"""Makes the first plan, and replans when measurements or agents change.

The options themselves are compared in `coterie.planner.decide`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from coterie.config.support import unsupported
from coterie.errors import JobError, StrategyError
from coterie.planner import decide as choices
from coterie.planner.candidates import (
    candidate_strategies,
    has_equal_steps,
    steps_on_own_gradients,
    with_server_transport,
)
from coterie.planner.cost.communication import cohort_of, profile_of
from coterie.planner.cost.drift import is_drift_binding
from coterie.planner.cost.goodput import predict, predict_equal_shares
from coterie.planner.cost.statistical_efficiency import LossTrend, prior_efficiency
from coterie.planner.deterministic import fixed_decision
from coterie.planner.exact import approximation_notice, decide_exactly, prefer_exact, quality_notice
from coterie.rounds.coordinator.decisions.guesses import (
    guessed_agents,
    unsafe_guesses,
    withdraw_guesses,
)
from coterie.rounds.coordinator.decisions.measurements import (
    awaits_more_jumps,
    has_sudden_change,
    max_step_time_noise,
    update_estimates,
)
from coterie.rounds.coordinator.decisions.outlier_members import reprobe_left_out, update_trust
from coterie.rounds.coordinator.decisions.prediction_errors import record_prediction_error
from coterie.rounds.coordinator.decisions.preferences import (
    MIN_CHANGE_GAIN,
    cautious_goodput_per_s,
    decide_alone,
    prefer_all_timed,
    prefer_common_steps,
    prefer_current,
    prefer_same_agents,
    refine_first_decision,
    without_trade_advice,
)
from coterie.rounds.coordinator.decisions.quality_limits import exceeded_limit, relaxed_limit
from coterie.rounds.coordinator.decisions.script_steps import known_script_steps
from coterie.rounds.coordinator.decisions.script_strategies import (
    advise_declaration,
    has_own_loop,
    local_steps_obstacle,
    suits_loop,
    with_script_reasons,
)
from coterie.rounds.coordinator.decisions.timed_support import (
    allows_timed,
    can_scale_steps,
    kept_strategy,
    suits_script,
    timed_refusal,
    with_fixed_rounds_reason,
    with_loop_batch,
)
from coterie.rounds.coordinator.main_process import required_agent, resting_agents
from coterie.rounds.coordinator.owners import add_owners, assign_owners, log_owners
from coterie.rounds.coordinator.plaintext import with_encryption_reason
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.rounds.coordinator.state.planning import Measurements, PlanningState
from coterie.rounds.coordinator.state.run_report import decision_to_event
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import handover_fraction, report_delay_s
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.sync.recipes import local_sgd
from coterie.sync.strategy import Strategy
from coterie.world import Decision, Option, World

FIRST_CAUSE = "first plan"
SHARED_ROLLOUTS = (
    "The agents collect each rollout together, each at its own speed, and local SGD only "
    "exchanges the parameters that were trained on it."
)
REPLAN_INTERVAL_S = 2.0
MAX_BATCH_ERROR = 1.6  # of one agent against another, under timed rounds
RENEWED_NOTICE_RATIO = 0.85  # of the progress per sample
MIN_SHARES_GAIN = 0.02  # lower than for other changes, since new shares cost nothing
NOISE_FRACTION = 2 / 3  # two standard errors, each a third of a report's noise
MIN_TIMED_ROUNDS = 3  # rounds needed to log a plan's outcome


def decide_plan(run: Run, cause: str) -> None:
    """Make a plan from the current estimates. It applies from the next block of rounds."""
    if run.is_interrupted:
        return
    world = plannable_world(run)
    decision, run.planning.draft = run.planning.draft, None
    if decision is None or decision.world != world:
        decision = _make_decision(run, world, cause)
    if unsafe := unsafe_guesses(run, decision):
        withdraw_guesses(run, unsafe)
        decision = _make_decision(run, plannable_world(run), cause)
    decision = with_fixed_rounds_reason(run, with_script_reasons(run, add_owners(run, decision)))
    decision = with_encryption_reason(run, decision)
    is_fixed = run.job.exact or run.planning.is_unstable or run.planning.requested_strategy
    if is_fixed or local_steps_obstacle(run):
        decision = without_trade_advice(decision)
    advise_declaration(run, decision)
    rounds = run.rounds_for(parse(decision.chosen.strategy))
    shares = dict(rounds.batch_sizes(decision.chosen.shares))
    decision = replace(decision, chosen=replace(decision.chosen, shares=shares))
    if run.shares_rollouts and len(decision.chosen.shares) > 1:  # Their samples count in full.
        decision = replace(decision, chosen=replace(decision.chosen, efficiency=1.0))
        if cause == FIRST_CAUSE:
            run.outbox.log(events.Note(text=SHARED_ROLLOUTS))
    log_decision_outcome(run)
    _warn_if_strategy_is_unused(run, decision)
    run.planning.decisions.append(decision)
    adopt_decision(run, decision)
    log_quorum(run.planning, run.outbox)
    run.outbox.log(events.Decision(**decision_to_event(decision)))
    log_owners(run, decision)
    _announce_quality(run, decision.chosen)


def _announce_quality(run: Run, option: Option) -> None:
    """Say if `auto` expects a clearly higher loss than one machine's, or than it has announced."""
    planning = run.planning
    is_known = option.efficiency > RENEWED_NOTICE_RATIO * planning.announced_efficiency
    if planning.requested_strategy or is_known or run.job.script or _optimizer_needs(run)[0]:
        return
    if text := quality_notice(option.efficiency):
        planning.announced_efficiency = option.efficiency
        run.outbox.log(events.Note(text=text))


def _warn_if_strategy_is_unused(run: Run, decision: Decision) -> None:
    """Warn if the requested strategy exchanges nothing because one agent trains alone."""
    planning = run.planning
    members = tuple(decision.chosen.shares)
    was_alone = planning.plan is not None and len(planning.plan.shares) == 1
    if planning.requested_strategy is None or was_alone:
        return
    if len(members) == 1 and len(decision.world.devices) > 1:
        is_approximate = bool(approximation_notice(planning.requested_strategy, 1))
        effect = "alters the updates but saves no time" if is_approximate else "has no effect"
        text = (
            f"The strategy {run.job.strategy} {effect}, because {members[0]} is faster alone "
            "than with the other agents. To train on all agents anyway, set agents.use_all=true."
        )
        run.outbox.log(events.RunWarning(text=text))


def announce_approximation(run: Run, strategy: Strategy, num_members: int) -> None:
    """Say once that `auto` has begun to train with an approximate strategy, even in a trial."""
    planning = run.planning
    if planning.requested_strategy or planning.is_approximate:
        return
    text = approximation_notice(strategy, num_members)
    if text and not _optimizer_needs(run)[0]:  # such an optimizer leaves no choice
        planning.is_approximate = True
        run.outbox.log((events.ScriptMode if run.job.script else events.Approximate)(text=text))


def withdraw_unsafe_guesses(run: Run, names: Sequence[str]) -> bool:
    """Have a first group measured if its plan would not use timed rounds, and return whether so."""
    if not guessed_agents(run):
        return False
    try:
        decision = _make_decision(run, _allowed_world(run).subset(tuple(names)), FIRST_CAUSE)
        unsafe = unsafe_guesses(run, decision)
        run.planning.draft = decision
    except JobError:  # The first plan reports it, unless measurements resolve it.
        unsafe = guessed_agents(run)
    withdraw_guesses(run, unsafe)
    return bool(unsafe)


def _make_decision(run: Run, world: World, cause: str) -> Decision:
    planning = run.planning
    layout = run.layout
    assert layout is not None
    number = planning.decisions[-1].number + 1 if planning.decisions else 1
    requested = planning.requested_strategy
    current = planning.strategy
    kept = kept_strategy(run)
    is_exact = run.job.exact or planning.is_unstable
    if current and current.is_timed and not kept and (is_exact or timed_refusal(run)):
        current = None
    if current and not (requested or kept) and has_own_loop(run) and not suits_loop(run, current):
        current = None
    if kept and requested and not requested.is_timed:
        requested = kept
    if requested is not None:
        reachable = with_reachable_quorum(with_loop_batch(run, requested), len(world.devices))
        _check_optimizer_needs(run, reachable)
        if run.job.deterministic:
            speeds = run.job.agents.speeds
            return fixed_decision(world, layout, (number, cause), requested, speeds)
        current = reachable
        best = choices.decide(world, layout, number, cause, (reachable,))
    else:
        best = _choose_freely(run, world, number, cause)
        if _must_train_alone(run, world):
            return best
    if planning.strategy is None:
        preferred = refine_first_decision(best, layout, requested or kept)
    else:
        preferred = prefer_current(best, layout, current)
    return apply_trial_results(run.measurements, preferred, run.now_s)


def _choose_freely(run: Run, world: World, number: int, cause: str) -> Decision:
    """Choose the best option for `auto`.

    Only the first plan can choose an asynchronous strategy, and the run then keeps it, because the
    server holds the parameters and rounds are committed in any order. See also `kept_strategy`.
    """
    current = run.planning.strategy if run.rounds.holds_model_on_server else kept_strategy(run)
    assert run.layout is not None
    if current is not None and current.is_timed and (timed := _best_timed(run, world)):
        return replace(timed, number=number, cause=cause)
    if current is not None:
        kept = choices.decide(world, run.layout, number, cause, (current,))
        first = kept.reasons[0].replace(choices.AS_REQUESTED, "As first planned, ")
        return replace(kept, reasons=(first, *kept.reasons[1:]))
    must_wait = run.has_begun or _needs_common_rounds(run)
    if run.job.exact or run.planning.is_unstable:
        _check_allows_exact(run)
        return decide_exactly(world, run.layout, number, cause)
    if _must_train_alone(run, world):
        return decide_alone(world, run.layout, number, cause)
    if run.shares_rollouts:
        strategy = (with_server_transport(local_sgd(1)) if world.cut_off else None) or local_sgd(1)
        shared = choices.decide(world, run.layout, number, cause, (strategy,))
        return replace(shared, reasons=(SHARED_ROLLOUTS,))
    best = choices.decide(world, run.layout, number, cause, usable_strategies(run), must_wait)
    best = prefer_common_steps(prefer_all_timed(best))
    if run.planning.plan and run.planning.is_scaled and usable_strategies(run) is None:
        best = prefer_same_agents(best, run.layout, run.planning.plan)
    is_still_exact = not (run.planning.is_approximate or _optimizer_needs(run)[0])
    if not (run.job.script and is_still_exact):
        return best
    # A script that states no length may end with the current epoch.
    num_begun = (run.progress.ledger.next_epoch + 1) * world.num_train
    return prefer_exact(best, run.layout, max(num_begun, known_script_steps(run) * world.batch))


def _best_timed(run: Run, world: World) -> Decision | None:
    """Return a script's best plan among the timed rounds that keep the quality, if there is one."""
    assert run.layout is not None
    candidates = usable_strategies(run) or candidate_strategies(world)
    timed = [each for each in candidates if each.is_timed]
    try:
        return choices.decide(world, run.layout, 0, "", timed)
    except JobError:
        return None


def _needs_common_rounds(run: Run) -> bool:
    """Return whether the job's steps, epochs or task owners need synchronous rounds."""
    job = run.job
    counts_in_common = "steps" in job.until or run.schedule_follows != "nothing"
    return job.has_owners or counts_in_common or job.script is not None


def plannable_world(run: Run, includes_home: bool = False) -> World:
    """Return the devices to plan for, which are the group and the idle agents.

    Newcomers are added once their links are known. Agents with deviating updates are left out.
    """
    present = {*run.membership.group.members, *run.planning.left_out}
    present -= run.planning.excluded_members(run.now_s)
    present -= set() if includes_home else resting_agents(run)
    return _allowed_world(run).subset(tuple(sorted(present)))


def _allowed_world(run: Run) -> World:
    world = replace(run.world, allows_timed=allows_timed(run), main_agent=required_agent(run))
    return replace(world, num_steps=known_script_steps(run) or world.num_steps)


def apply_trial_results(measurements: Measurements, decision: Decision, now_s: float) -> Decision:
    """Switch to another strategy on the same agents if trials show it to be clearly better."""

    def goodput_per_s(option: Option) -> float:
        return option.goodput_per_s * measurements.bandit.correction(option.strategy, now_s)

    chosen = decision.chosen
    same_members = [o for o in decision.rejected if o.shares.keys() == chosen.shares.keys()]
    best = max((o for o in same_members if not o.refused), key=goodput_per_s, default=chosen)
    gain = goodput_per_s(best) / goodput_per_s(chosen) - 1
    if gain < MIN_CHANGE_GAIN:
        return decision
    others = (o for o in decision.rejected if o != best)
    reason = f"In trials, {best.strategy} reached {gain:.0%} more goodput than {chosen.strategy}."
    reasons = (reason, *decision.reasons[1:])
    return replace(decision, chosen=best, rejected=(chosen, *others), reasons=reasons)


def _check_allows_exact(run: Run) -> None:
    if _optimizer_needs(run)[0]:
        raise StrategyError(
            "This optimizer or algorithm takes its own steps on each agent, which does not equal "
            "training on one machine. Remove `exact`."
        )


def usable_strategies(run: Run) -> Sequence[Strategy] | None:
    """Return the strategies that the job and its optimizer allow, or None if they allow all.

    An optimizer that needs a closure cannot step on a shared gradient. One with a decaying learning
    rate cannot correct the early overshoot of outer momentum.
    """
    needs_local_steps, forbids_momentum = _optimizer_needs(run)
    if has_own_loop(run):
        candidates = candidate_strategies(_allowed_world(run))
        equal = (each for each in candidates if suits_loop(run, each) and suits_script(run, each))
        return [each for each in equal if each.has_common_steps or not _needs_common_steps(run)]
    if not (needs_local_steps or forbids_momentum):
        return None
    candidates = candidate_strategies(_allowed_world(run), needs_local_steps)
    return [strategy for strategy in candidates if not (forbids_momentum and strategy.momentum)]


def _counts_steps(run: Run) -> bool:
    return any(each.ready and each.ready.counts_steps for each in run.membership.members.values())


def _needs_common_steps(run: Run) -> bool:
    members = run.membership.members.values()
    return any(each.ready and each.ready.needs_common_steps for each in members)


def _optimizer_needs(run: Run) -> tuple[bool, bool]:
    """Return whether the optimizer needs local steps, and whether it rules out outer momentum."""
    ready = [member.ready for member in run.membership.members.values() if member.ready]
    return any(r.needs_closure for r in ready), any(r.rates_fall for r in ready)


def _must_train_alone(run: Run, world: World) -> bool:
    """Return whether the optimizer needs a closure, and `auto` must therefore use one agent."""
    ready = [member.ready for member in run.membership.members.values() if member.ready]
    has_closure = any(each.needs_closure and not each.collects_samples for each in ready)
    return has_closure and len(world.devices) > 1 and not (run.job.trade_quality or run.job.script)


def _check_optimizer_needs(run: Run, requested: Strategy) -> None:
    needs_local_steps, forbids_momentum = _optimizer_needs(run)
    if requested.is_timed and (refusal := timed_refusal(run)):
        raise StrategyError(refusal)
    if requested.is_scaled and not can_scale_steps(run):
        raise StrategyError(unsupported("timed/optimizer"))
    if needs_local_steps and not steps_on_own_gradients(requested):
        raise StrategyError(unsupported("closure/strategy", run.job.strategy))
    if _needs_common_steps(run) and not requested.has_common_steps:
        raise StrategyError(unsupported("keras/strategy", run.job.strategy))
    if _counts_steps(run) and not has_equal_steps(requested):
        raise StrategyError(unsupported("counted-steps/strategy", run.job.strategy))
    if forbids_momentum and requested.momentum:
        raise StrategyError(unsupported("falling-rate/strategy", run.job.strategy))


def adopt_decision(run: Run, decision: Decision) -> None:
    """Make a decision the run's current plan."""
    planning = run.planning
    option = decision.chosen
    planning.plan = option
    planning.replan_cause = ""
    planning.report_delay_s = report_delay_s(run, option.shares)
    assert run.layout is not None
    assert planning.strategy is not None
    equal_shares = predict_equal_shares(
        decision.world.subset(tuple(option.shares)), run.layout, planning.strategy
    )
    planning.equal_shares_per_s = equal_shares.throughput_per_s
    considered = {device.name for device in decision.world.devices}
    excluded = planning.excluded_members(run.now_s) | resting_agents(run)
    considered |= excluded & run.membership.members.keys()
    planning.left_out = considered - option.shares.keys()
    run.measurements.member_timings.clear()
    run.measurements.prediction_errors.begin_interval()
    run.measurements.throughput.begin(
        "ours" if is_everyone_working(run) else "fewer", decision.number
    )
    track_efficiency(run)


def track_efficiency(run: Run) -> None:
    """Attribute future losses to the current strategy, and log any revised efficiencies."""
    plan = run.planning.plan
    strategy = run.planning.strategy
    assert run.layout is not None
    assert plan is not None
    assert strategy is not None
    profile = profile_of(strategy, run.layout)
    cohort = cohort_of(run.world, plan.shares, profile.has_dynamic_steps)
    current = LossTrend(profile.text, profile.kind, prior_efficiency(profile, cohort))
    for trend, learned in run.measurements.efficiency.begin_strategy(current):
        expected = trend.prior_efficiency
        efficiency = min(1.0, expected * learned.factor)
        run.outbox.log(
            events.Efficiency(
                decision=run.planning.decisions[-1].number,
                strategy=trend.strategy,
                believed=expected,
                measured=efficiency,
                doubt=learned.doubt,
                num_reports=learned.num_reports,
                text=(
                    f"{trend.strategy} makes {efficiency:.2f} ± {learned.doubt:.0%} of "
                    f"all-reduce's progress per sample, based on {learned.num_reports} loss "
                    f"reports ({expected:.2f} was expected)"
                ),
            )
        )


def is_everyone_working(run: Run) -> bool:
    """Return whether every agent of the job is training or is idle by plan."""
    planning = run.planning
    members = run.membership.members
    planned = planning.left_out | (planning.plan.shares.keys() if planning.plan else set())
    return len(members) >= run.num_agents and members.keys() == planned


def log_decision_outcome(run: Run) -> None:
    """Log the throughput that the last plan achieved, next to its prediction."""
    if not run.planning.decisions:
        return
    decision = run.planning.decisions[-1]
    achieved = run.measurements.throughput.by_decision[decision.number]
    if achieved.samples_per_s and achieved.num_rounds >= MIN_TIMED_ROUNDS:
        # The ledger's rounds are unsuitable: each asynchronous push is one, and early ones are
        # shorter.
        predicted = decision.chosen
        round_s = predicted.samples_per_round / achieved.samples_per_s
        run.outbox.log(
            events.Outcome(
                decision=decision.number,
                predicted_round_s=predicted.round_s,
                achieved_round_s=round_s,
                predicted_per_s=predicted.throughput_per_s,
                achieved_per_s=achieved.samples_per_s,
                error=predicted.throughput_per_s / achieved.samples_per_s - 1,
            )
        )


def replan_if_better(run: Run) -> bool:
    """Replan if that gains enough, and return whether it did."""
    check_plan(run)
    cause, run.planning.replan_cause = run.planning.replan_cause, ""
    if cause:
        decide_plan(run, cause)
    return bool(cause)


def check_plan(run: Run) -> None:
    """Update the estimates if that is due, and record a reason to replan if there is one."""
    planning = run.planning
    # The plan of an aborted group may name lost agents, and the recovery replaces it.
    if planning.plan is None or planning.replan_cause or run.membership.is_aborted:
        return
    is_early = run.now_s < planning.last_replan_check_s + REPLAN_INTERVAL_S
    if (is_early and not has_sudden_change(run)) or awaits_more_jumps(run):
        return
    planning.replan_cause = update_trust(run)
    if planning.replan_cause:
        return
    planning.last_replan_check_s = run.now_s
    record_prediction_error(run)
    update_estimates(run)
    planning.replan_cause = exceeded_limit(run)
    if planning.replan_cause or run.job.deterministic or run.needs_stable_shares:
        return
    reprobe_left_out(run)
    if _have_steps_replaced_guesses(run):
        planning.replan_cause = "real steps have replaced the assumed speeds"
    elif would_gain(run, planning.plan):
        planning.replan_cause = _cause_of_gain(run)


def _cause_of_gain(run: Run) -> str:
    cause = relaxed_limit(run)
    if cause and parse(best_option(run, plannable_world(run)).strategy).is_scaled:
        return cause
    return "measured speeds changed"


def _have_steps_replaced_guesses(run: Run) -> bool:
    members = run.membership.members
    planned = run.planning.decisions[-1].world.devices
    guessed = (members[d.name].device for d in planned if d.is_assumed and d.name in members)
    are_assumed = [device.is_assumed for device in guessed if device]
    return bool(are_assumed) and not any(are_assumed)


def best_option(run: Run, world: World) -> Option:
    """Return the option that a running job would choose for these devices."""
    strategy = run.planning.strategy
    assert run.layout is not None
    assert strategy is not None
    if run.planning.requested_strategy:
        decision = choices.decide(world, run.layout, 0, "", (strategy,))
    else:
        decision = _choose_freely(run, world, 0, "")
    return apply_trial_results(run.measurements, decision, run.now_s).chosen


def would_gain(run: Run, plan: Option) -> bool:
    """Return whether the best option is now clearly better than the plan."""
    world = plannable_world(run)
    layout = run.layout
    strategy = run.planning.strategy
    assert layout is not None
    assert strategy is not None
    best, _ = assign_owners(run, world, layout, best_option(run, world))
    group = world
    if run.rounds.exchanges_together:  # Each exchange involves exactly the group's members.
        group = world.subset(run.membership.group.members)
    current = predict(group, layout, strategy, plan.shares)
    is_same_group = (best.strategy, best.shares.keys()) == (current.strategy, plan.shares.keys())
    if is_same_group and run.rounds.tolerates_wrong_estimates:
        # Wrong batch sizes hardly show in the throughput, so compare the sizes themselves.
        batches = run.rounds.batch_sizes(best.shares)
        ratios = [batches[name] / share for name, share in plan.shares.items()]
        if max(ratios) > MAX_BATCH_ERROR * min(ratios):
            return True
    noise = max_step_time_noise(run.membership)
    min_gain = max(MIN_CHANGE_GAIN, noise)
    if is_same_group:
        min_gain = max(MIN_SHARES_GAIN, NOISE_FRACTION * noise)
    bandit = run.measurements.bandit
    best_per_s, current_per_s = (
        option.goodput_per_s * bandit.correction(option.strategy, run.now_s)
        for option in (best, current)
    )
    is_free_and_alone = len(plan.shares) == 1 and not run.planning.requested_strategy
    if is_free_and_alone and not run.measurements.has_learned_sync_cost:
        best_per_s *= cautious_goodput_per_s(best) / best.goodput_per_s
    handover = handover_fraction(run, best.shares)
    # The current agents train while newcomers get the state, as far as their drift allows.
    if run.rounds_for(parse(best.strategy)).trains_while_regrouping and not is_drift_binding(world):
        best_per_s -= min(1.0, handover) * (best_per_s - current_per_s)
    else:
        best_per_s *= 1 - handover
    return best_per_s >= (1 + min_gain) * current_per_s


# -- quorum ---------------------------------------------------------------------------------------


def with_reachable_quorum(requested: Strategy, num_members: int) -> Strategy:
    """Return the strategy with its quorum limited to the number of agents.

    >>> from coterie.sync.parser import parse
    >>> with_reachable_quorum(parse("parameter-server(3)"), 2)
    chain(Reduce(transport='server', quorum=2))
    """
    return requested.with_quorum(max(1, min(requested.exchange.quorum, num_members)))


def log_quorum(planning: PlanningState, outbox: Outbox) -> None:
    """Log the quorum whenever it changes."""
    if planning.requested_strategy is None or planning.strategy is None:
        return
    requested = planning.requested_strategy.exchange.quorum
    quorum = planning.strategy.exchange.quorum
    if quorum == (planning.logged_quorum or requested):
        return
    planning.logged_quorum = quorum
    text = f"rounds wait for the full quorum of {quorum} agents again"
    if quorum != requested:
        text = (
            f"the quorum is lowered from {requested} to {quorum}, because no more agents are "
            "connected"
        )
    outbox.log(events.Quorum(members=quorum, asked=requested, text=text))
