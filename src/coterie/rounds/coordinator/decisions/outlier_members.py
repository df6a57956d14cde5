"""Down-weights agents whose updates deviate from the others', or excludes them for a while.

An exact run only excludes agents, because another weight would change the gradient.
"""

from __future__ import annotations

import math

from coterie.cluster.transport.control.messages import GradientsChecked, RoundReport, Stop
from coterie.leases import have_distinct_owners
from coterie.planner.cost.communication import profile_of
from coterie.planner.cost.member_trust import (
    MIN_COMPARED_MEMBERS,
    MIN_TRUST,
    Exclusion,
    UpdateNorms,
    UpdateStats,
    find_outliers,
)
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.partition.batch_shares import batch_capacity
from coterie.rounds.coordinator.decisions.timed_support import will_tolerate_wrong_estimates
from coterie.rounds.coordinator.main_process import required_agent
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events

FIRST_WAIT_S = 60.0  # until an excluded agent is retried; doubles each time
FIRST_REPROBE_S = 3.0  # until an idle agent is timed again; doubles each time
PROBATION_TRUST = 1 / 4  # the weight of a readmitted agent until it has reported enough
WRONG_SIGN = (
    "Its gradients have the wrong sign, unlike those of the other agents. Check the device and "
    "the libraries of that machine."
)


def record_norms(run: Run, name: str, report: RoundReport) -> None:
    """Record how an agent's update relates to the aggregated update."""
    planning = run.planning
    measurements = run.measurements
    if have_distinct_owners(planning.task_parts):  # different tasks have different updates
        return
    values = report.norms
    if values is None or not all(map(math.isfinite, values)):
        return
    if min(values[0], values[1], values[3]) < 0:
        return
    # The agents of a timed round take different numbers of steps, so their mean steps are compared.
    divisor = 1 if report.trained is None else max(1, report.num_steps) ** 2
    own_sq, agreed_sq, dot_product = (value / divisor for value in values[:3])
    norms = UpdateNorms(own_sq, agreed_sq, dot_product, *values[3:])
    num_local_steps = math.inf if report.trained is None else report.num_steps
    if name not in measurements.update_stats:
        # Updates change their size as training proceeds, so only the same rounds are compared.
        for each in measurements.update_stats.values():
            each.keep_last_norm()
        measurements.update_stats[name] = UpdateStats()
    measurements.update_stats[name].add(norms, num_local_steps)


def record_loss(run: Run, name: str, report: RoundReport) -> None:
    """Record an agent's loss, if its samples are drawn like those of the other agents."""
    member = run.membership.members.get(name)
    if member is None or member.ready is None or not (report.num_samples and report.num_steps):
        return
    if not run.has_plain_loss or run.job.has_owners or member.ready.fixed_rounds == "stream":
        return
    if member.ready.sample_costs and report.trained is None:  # A batch is divided by length.
        return
    rounds = report.first_round, report.last_round
    run.measurements.losses.add(name, rounds, report.loss, report.num_samples / report.num_steps)


def record_slopes(run: Run, name: str, message: GradientsChecked) -> None:
    """Record an agent's gradient checks, and stop any agent whose gradients have the wrong sign."""
    for slope in message.slopes:
        run.measurements.slopes.add(name, slope)
    for faulty in run.measurements.slopes.pop_reversed(run.membership.group.members):
        run.outbox.log(events.Offence(member=faulty, reason=WRONG_SIGN))
        run.outbox.send(faulty, Stop(reason=WRONG_SIGN, at_once=True))


def update_trust(run: Run) -> str:
    """Reweight agents by their recent updates, and return a reason to replan or ""."""
    planning = run.planning
    group = run.membership.group
    strategy = planning.strategy
    if strategy is None or run.job.deterministic or not run.rounds.exchanges_together:
        return ""
    readmitted = [
        name
        for name, exclusion in planning.exclusions.items()
        if name in run.membership.members and 0 < exclusion.until_s <= run.now_s
    ]
    for name in readmitted:
        readmit_on_probation(run, name)
    stats = run.measurements.update_stats
    for name in stats.keys() - set(group.members):  # By its return, all updates may have shrunk.
        del stats[name]
    has_dynamic_steps = strategy.local_steps is not None and strategy.local_steps.has_dynamic_steps
    outliers = find_outliers(stats, has_dynamic_steps=has_dynamic_steps)
    for name, excess in run.measurements.losses.high(group.members).items():
        outliers[name] = 0.0, f"its loss is {excess:.0%} higher than the others'"
    excluded = [name for name in sorted(outliers) if _try_exclude(run, name, *outliers[name])]
    for name in () if run.job.exact else sorted(stats.keys() - {*excluded, *readmitted}):
        _set_trust(run, name, *outliers.get(name, (1.0, "its updates no longer deviate")))
    if excluded:
        run.measurements.update_stats.clear()  # the outlier has distorted the others' statistics
        return f"the updates of {' and '.join(excluded)} deviated from the others'"
    return f"{' and '.join(readmitted)} got another chance" if readmitted else ""


def readmit_on_probation(run: Run, name: str) -> None:
    """Readmit an excluded agent with a low weight, until it can be judged again."""
    run.planning.exclusions[name].until_s = 0.0
    run.measurements.update_stats.pop(name, None)
    if not run.job.exact:
        run.planning.trust[name] = PROBATION_TRUST
    trust = run.planning.trust.get(name, 1.0)
    run.outbox.log(events.Trust(member=name, trust=trust, reason="it gets another chance"))


def reprobe_left_out(run: Run) -> None:
    """Ask idle agents to time their steps again, at doubling intervals.

    Idle agents send no reports, but may have been slow only temporarily. One disturbed measurement
    can leave an agent out, so the first interval does not depend on that measurement. The interval
    is reset once an agent has trained for longer than it. For timed rounds, the same holds for
    the agent's links.
    """
    planning = run.planning
    present = planning.left_out & run.membership.members.keys()
    left_out = present - planning.excluded_members(run.now_s)
    planning.reprobe_waits = {
        name: wait
        for name, wait in planning.reprobe_waits.items()
        if name in left_out or wait.until_s > run.now_s
    }
    due = set()
    for name in sorted(left_out):
        first = Exclusion(run.now_s + FIRST_REPROBE_S, FIRST_REPROBE_S)
        wait = planning.reprobe_waits.setdefault(name, first)
        if wait.until_s <= run.now_s:
            wait.wait_s *= 2
            wait.until_s = run.now_s + wait.wait_s
            run.outbox.send(name, run.make_step_probe())
            due.add(name)
    if due and will_tolerate_wrong_estimates(run):
        run.membership.survey.doubted |= _slow_links(run, due)


def _slow_links(run: Run, names: set[str]) -> set[frozenset[str]]:
    """Return those links of idle agents that are clearly slower than all links of the group.

    If one agent trains alone, all of its links count, and the fastest link is the standard.
    """
    links = run.measurements.links
    members = set(run.membership.group.members)
    rates = (link.bytes_per_s for pair, link in links.items() if pair <= members)
    best_bytes_per_s = max((link.bytes_per_s for link in links.values()), default=math.inf)
    limit_bytes_per_s = min(rates, default=best_bytes_per_s) / 2
    slow = {pair for pair, link in links.items() if link.bytes_per_s < limit_bytes_per_s}
    return {pair for pair in links if pair & names and (pair in slow or members < pair)}


def _try_exclude(run: Run, name: str, trust: float, reason: str) -> bool:
    """Exclude an agent whose weight is too low if the others suffice, and return whether it was."""
    planning = run.planning
    if trust >= MIN_TRUST or name == required_agent(run) or not _are_others_enough(run, name):
        return False
    previous = planning.exclusions.get(name)
    wait_s = 2 * previous.wait_s if previous else FIRST_WAIT_S
    planning.exclusions[name] = Exclusion(run.now_s + wait_s, wait_s)
    planning.trust.pop(name, None)
    full_reason = f"{reason}, so it is left out for {wait_s:.0f} s"
    run.outbox.log(events.Trust(member=name, trust=0.0, reason=full_reason))
    return True


def _are_others_enough(run: Run, name: str) -> bool:
    """Return whether the other agents can hold the batch and be compared with each other."""
    excluded = run.planning.excluded_members(run.now_s)
    strategy = run.planning.strategy
    others = tuple(n for n in run.membership.group.members if n != name and n not in excluded)
    assert run.layout is not None
    assert strategy is not None
    if len(others) < max(MIN_COMPARED_MEMBERS - 1, strategy.min_members):
        return False
    world = with_strategy_memory(run.world.subset(others), profile_of(strategy, run.layout))
    return batch_capacity(world.devices) >= run.job.batch


def _set_trust(run: Run, name: str, trust: float, reason: str) -> None:
    """Set the weight of an agent's samples, and log it if it changes."""
    planning = run.planning
    trust = max(MIN_TRUST, trust)
    old_trust = planning.trust.get(name, 1.0)
    stats = run.measurements.update_stats[name]
    is_on_probation = old_trust == PROBATION_TRUST and not stats.has_enough_reports
    if trust == old_trust or is_on_probation:
        return
    run.outbox.log(events.Trust(member=name, trust=trust, reason=reason))
    if trust < 1:
        planning.trust[name] = trust
    else:
        del planning.trust[name]
