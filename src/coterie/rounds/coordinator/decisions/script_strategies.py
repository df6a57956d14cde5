"""Limits `auto` to the strategies under which a script sees what it would see alone."""

from __future__ import annotations

from dataclasses import replace

from coterie.planner.candidates import has_equal_steps
from coterie.planner.cost.goodput import predict
from coterie.planner.exact import approximation_notice, quality_notice
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.world import Decision

MIN_DECLARED_GAIN = 1.3


def has_own_loop(run: Run) -> bool:
    """Return whether a script takes the steps, and Coterie divides their batches."""
    ready = [each.ready for each in run.membership.members.values() if each.ready]
    return run.job.script is not None and not any(each.needs_closure for each in ready)


def local_steps_obstacle(run: Run) -> str:
    """Return why `auto` must not use local steps, as a clause that follows "because", or ""."""
    stated = (each.ready.local_obstacle for each in run.membership.members.values() if each.ready)
    return run.progress.local_obstacle or max(stated, default="")


def agrees_after_rounds(strategy: Strategy) -> bool:
    """Return whether all loops take the same steps, and have the same weights after each round."""
    lags = strategy.overlap or strategy.num_fragments > 1 or not strategy.exchange.has_consensus
    return has_equal_steps(strategy) and not lags


def suits_loop(run: Run, strategy: Strategy) -> bool:
    """Return whether `auto` may give a script this strategy."""
    if strategy.has_common_steps:
        return has_equal_steps(strategy)
    division = run.batch_division
    has_barriers = run.rounds_for(strategy).scripts_meet_at_barriers
    has_whole_batches = has_barriers and strategy.own_batch == run.job.batch
    if division and division.cuts == "never" and not has_whole_batches:
        return False
    # Barriers give the loops the common weights wherever they need them.
    return (has_barriers or agrees_after_rounds(strategy)) and not local_steps_obstacle(run)


def with_script_reasons(run: Run, decision: Decision) -> Decision:
    """Add to a plan of `auto` how it differs from one machine, or why it has no local steps."""
    if run.planning.requested_strategy or run.job.exact or not has_own_loop(run):
        return decision
    option = decision.chosen
    reasons = [approximation_notice(parse(option.strategy), len(option.shares))]
    reasons.append(quality_notice(option.efficiency))
    if len(decision.world.devices) > 1 and (obstacle := local_steps_obstacle(run)):
        reasons.append(f"Local steps are not used, because {obstacle}.")
    return replace(decision, reasons=(*decision.reasons, *filter(None, reasons)))


def advise_declaration(run: Run, decision: Decision) -> None:
    """Name the declaration that spares gathering the model's outputs, if that gains much."""
    if not decision.world.num_step_exchanges or run.layout is None or run.progress.division_advice:
        return
    world = replace(decision.world, num_step_exchanges=0, step_exchange_bytes=0)
    options = (each for each in (decision.chosen, *decision.rejected) if not each.refused)
    faster = (predict(world, run.layout, parse(each.strategy), each.shares) for each in options)
    gain = max(each.goodput_per_s for each in faster) / decision.chosen.goodput_per_s
    if gain < MIN_DECLARED_GAIN:
        return
    run.progress.division_advice = (
        "Agents gather the model's outputs, so that the loop sees whole batches. If its loss is a "
        "mean or a sum over independent samples, and it prints no totals of training batches, "
        f"`--set loss_reduction=mean|sum` would be {gain:.1f} times as fast."
    )
    run.outbox.log(events.ScriptMode(text=run.progress.division_advice))
