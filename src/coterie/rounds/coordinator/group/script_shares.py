"""Fits the planned shares to the micro-batches of a script."""

from __future__ import annotations

from collections.abc import Mapping

from coterie.cluster.transport.control.messages import BatchDivision
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.leases import absorb_single_samples
from coterie.planner.listing import format_shares
from coterie.planner.partition.batch_shares import round_to_micro_batches
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.runs.log.event_text import printable

MAX_WHOLE_SLOWDOWN = 1.05  # of a step, for which micro-batches stay whole although they need not
# The first agent prints the script's losses, so it takes whole steps unless it is much slower.
MIN_FIRST_SPEED = 0.7
MIN_FIRST_TRIAL_SPEED = 0.2


def script_shares(run: Run, planned: Mapping[str, int]) -> tuple[Mapping[str, int], bool]:
    """Return the shares of the next block, and whether agents must keep micro-batches whole."""
    progress = run.progress
    division = run.batch_division
    strategy = run.planning.strategy
    if not run.needs_stable_shares or progress.script_shares.keys() != planned.keys():
        progress.script_shares = absorb_single_samples(planned)
    shares = progress.script_shares
    if division is None or strategy is None:
        return shares, False
    if not (strategy.has_common_steps or is_testing_locally(run)):
        return shares, False
    if strategy.exchange.required_members() > 1:  # a robust rule needs every agent's gradient
        return shares, False
    if division.divides_calls and not _keeps_calls_whole(run, division, shares):
        return shares, False
    whole = round_to_micro_batches(shares, division.num_parts)
    first = next(iter(run.membership.group.members), "")
    if division.num_parts == 1 and _can_take_all(run, first, shares, division):
        whole = dict.fromkeys(shares, 0) | {first: sum(shares.values())}
    is_balanced = all(whole[name] <= MAX_WHOLE_SLOWDOWN * shares[name] for name in shares)
    keeps_agents = all(whole[name] for name in shares if shares[name])
    if division.cuts == "never" and not (keeps_agents or run.planning.replan_cause):
        _correct_plan(run, whole)
    if division.cuts in ("untested", "never") or (is_balanced and keeps_agents):
        return whole, division.cuts != "exact" or sum(map(bool, whole.values())) == 1
    return shares, False


def is_testing_locally(run: Run) -> bool:
    """Return whether `auto` has planned local steps for a script whose first steps stay whole."""
    division = run.batch_division
    strategy = run.planning.strategy
    if division is None or strategy is None or run.planning.requested_strategy:
        return False
    return division.cuts in ("untested", "never") and strategy.is_in_lockstep


def _correct_plan(run: Run, whole: Mapping[str, int]) -> None:
    """Say once that fewer agents compute than the plan names."""
    working = {name: share for name, share in whole.items() if share}
    if working != run.progress.announced_shares:
        run.progress.announced_shares = working
        text = (
            "Micro-batches stay whole, so fewer agents compute than the plan names. Their batch "
            f"sizes are: {format_shares(working)}."
        )
        run.outbox.log(events.ScriptMode(text=text))


def _can_take_all(run: Run, name: str, shares: Mapping[str, int], division: BatchDivision) -> bool:
    member = run.membership.members.get(name)
    if member is None or member.device is None or member.device.max_batch < sum(shares.values()):
        return False
    if division.needs_main and name in shares:
        return True
    min_speed = MIN_FIRST_TRIAL_SPEED if division.cuts == "untested" else MIN_FIRST_SPEED
    return shares.get(name, 0) >= min_speed * max(shares.values())


def _keeps_calls_whole(run: Run, division: BatchDivision, shares: Mapping[str, int]) -> bool:
    """Return whether a loop's calls stay whole. A first test needs the memory for that."""
    if division.cuts != "untested":
        return division.cuts == "never"
    members = (run.membership.members.get(name) for name in shares)
    return all(m and m.device and m.device.max_batch >= sum(shares.values()) for m in members)


def note_barriers(run: Run, name: str, barriers: ScriptBarriers) -> None:
    """Adopt what an agent has observed of its script, for the next check of the plan."""
    member = run.membership.members.get(name)
    if member is not None and member.ready is not None:
        member.ready = member.ready.model_copy(update={"barriers": barriers})


def note_division(run: Run, division: BatchDivision) -> None:
    """Adopt an agent's finding. One against cuts overrules all others for the rest of the run."""
    if division.advice and division.advice != run.progress.division_advice:
        run.progress.division_advice = division.advice
        run.outbox.log(events.ScriptMode(text=printable(division.advice)))
    if run.job.deterministic or division.cuts == "untested":
        return  # the shares of a deterministic run must not depend on when a message arrives
    known = run.progress.batch_division
    num_before = run.num_whole_parts
    was_untested = run.batch_division is not None and run.batch_division.cuts == "untested"
    is_stricter = known and division.cuts != "exact" and division.num_parts < known.num_parts
    if known is None or known.cuts == "exact" or is_stricter:
        run.progress.batch_division = division
    if run.num_whole_parts != num_before and not run.needs_stable_shares:
        run.planning.replan_cause = "the loss needs whole micro-batches"
    elif was_untested and division.divides_calls and _has_choices(run):
        run.planning.replan_cause = "the script's first steps were checked"  # Gathering has a cost.


def _has_choices(run: Run) -> bool:
    is_free = not (run.job.exact or run.planning.requested_strategy)
    return is_free and len(run.membership.members) > 1
