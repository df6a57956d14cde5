"""Forms the group of training agents after a failure, when agents join, and when the plan changes.

This includes finding out whether a group needs a server.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

from coterie.cluster.transport.control import group_changes, messages
from coterie.cluster.transport.control.messages import SERVER
from coterie.errors import JobError, TrainingError
from coterie.rounds.coordinator.decisions.measurements import is_routine_probe_due
from coterie.rounds.coordinator.decisions.outlier_members import readmit_on_probation
from coterie.rounds.coordinator.decisions.preferences import MIN_CHANGE_GAIN
from coterie.rounds.coordinator.decisions.replanning import decide_plan, would_gain
from coterie.rounds.coordinator.decisions.simulators import must_end_rollouts
from coterie.rounds.coordinator.group.commit_queues import follow_new_group
from coterie.rounds.coordinator.group.evaluate_and_save import continue_from_copy
from coterie.rounds.coordinator.group.frozen_weights import fetch_frozen_nearby
from coterie.rounds.coordinator.group.schedule import drain_rounds
from coterie.rounds.coordinator.group.survey_links import survey_group_again
from coterie.rounds.coordinator.main_process import follow_group, lost_main_state, resting_agents
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.rounds.coordinator.state.planning import ROUTINE_PROBE_INTERVAL_S, SYNC_COST_PRIOR
from coterie.rounds.coordinator.state.run_report import log_final, log_ledger
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import handover_fraction, has_large_state
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events

SERVER_TIMEOUT_S = 60.0  # limit for a replacement server to start


def form_group(run: Run, members: Iterable[str], at_once: bool) -> Steps:
    """Form a group, and wait until its members have joined and agree on the parameters."""
    membership = run.membership
    present = [name for name in members if name in membership.members]
    present.sort(key=run.rank_for_main_process)
    if not present:
        reason = "All agents that had the trained model have failed or left."
        fall_back_to_checkpoint(run, run.final_failure or reason)
    must_sync = not at_once and _must_sync_optimizers(run)
    _note_holders(run, present)
    if run.has_begun:
        run.progress.late_members |= set(present) - set(membership.group.members)
    membership.checks.begin_group(membership.up_to_date & {*present} & {*membership.group.members})
    previous = membership.group
    membership.group = _next_group(run, present, at_once, must_sync)
    _announce_group(run, previous)
    membership.is_aborted = False
    membership.abort_reported_at_s = None
    membership.broken_pairs.clear()
    membership.group_acks.clear()
    membership.up_to_date.intersection_update(present)
    version = membership.group.version
    membership.recovered_version = version if at_once else membership.recovered_version
    run.outbox.log(events.Group(number=version, members=present, by_star=membership.server.is_used))
    awaited = set(present)
    if run.rounds.holds_model_on_server:  # Each agent gets the parameters when it is ready.
        awaited = {SERVER}
    yield Wait(
        lambda: membership.is_aborted or membership.group_acks.keys() >= awaited,
        "agents to join the group",
        lambda: awaited - membership.group_acks.keys(),
        is_group_work=True,
    )
    membership.has_equal_optimizers |= must_sync and not membership.is_aborted
    if not membership.is_aborted:
        fetch_frozen_nearby(run)
        if reason := lost_main_state(run):
            restart_scripts(run, reason)
        follow_group(run)


def _must_sync_optimizers(run: Run) -> bool:
    """Return whether the optimizers differ after local steps, but must step on one gradient."""
    planning = run.planning
    strategy = planning.strategy or planning.requested_strategy
    if strategy is None or run.layout is None or run.membership.has_equal_optimizers:
        return False
    if strategy.has_local_steps or not run.rounds.exchanges_together:
        return False
    shares_all = bool(planning.task_parts) or strategy.narrowed(run.layout) == run.layout
    return shares_all and strategy.exchange.has_consensus


def _announce_group(run: Run, previous: messages.Membership) -> None:
    """Send the new group to all agents. Few members of a large one get it in full."""
    membership = run.membership
    group = membership.group
    announcements = {n: membership.group_message_for(n) for n in membership.connected_names}
    if membership.is_large:
        acked = membership.up_to_date & membership.group_acks.keys()
        informed = {
            name for name in group.members if name in acked and announcements[name] is group
        }
        announcements |= dict.fromkeys(informed, group_changes.as_change(group, previous))
        if not membership.server.is_used:  # Otherwise the members may not reach each other.
            _relay_lists(run, announcements, [n for n in group.members if n not in informed])
    for name, message in announcements.items():
        run.outbox.send(name, message)


def _relay_lists(run: Run, announcements: dict[str, messages.Membership], names: list[str]) -> None:
    """Change the announcements of these members, so that they send each other the group's lists."""
    membership = run.membership
    digest = group_changes.digest_of_lists(group_changes.encode_lists(membership.group))
    for name, (parent, children) in group_changes.relay_tree(names).items():
        message = announcements[name]
        if parent:
            contact = membership.members[parent].hello.endpoint
            run.outbox.send(name, messages.Introduction(contact=contact))
            message = group_changes.without_lists(message, digest)
        announcements[name] = message.model_copy(update={"children": children})


def fall_back_to_checkpoint(run: Run, reason: str) -> NoReturn:
    """End this coordinator because no agent has the model, so that the run is resumed."""
    run.progress.ledger.commit_up_to(run.results.last_saved_round)
    log_final(run)  # the next coordinator logs only the rounds after the checkpoint
    run.is_model_lost = True
    raise TrainingError(reason)


def restart_scripts(run: Run, reason: str) -> None:
    """Have all scripts start again from the newest checkpoint, unless the run is ending."""
    if not (run.is_done or run.stop_reason):
        fall_back_to_checkpoint(run, f"{reason} All scripts restart to stay exact.")


def _note_holders(run: Run, members: list[str]) -> None:
    """Request a checkpoint if fewer agents hold the unsaved state from now on."""
    results = run.results
    holders = run.membership.group.members
    has_news = run.progress.ledger.next_round - 1 > results.last_saved_round
    results.has_shrunk_since_save |= len(members) < len(holders) and has_news
    if len(members) > 1:
        results.standby_copy = None


def _next_group(
    run: Run, members: list[str], at_once: bool, must_sync: bool
) -> messages.Membership:
    membership = run.membership
    layout = run.layout
    server = membership.server.hello if membership.server.is_used else None
    hellos = [membership.members[name].hello for name in members]
    strategy_text = run.progress.issued_strategy
    if run.rounds.holds_model_on_server:  # Agents need it to pull before the first block.
        strategy_text = repr(run.planning.strategy)
    return messages.Membership(
        version=membership.group.version + 1,
        members=tuple(members),
        contacts=tuple(hello.endpoint for hello in hellos),
        devices=tuple(hello.device for hello in hellos),
        server_address=server.endpoint if server else "",
        is_asynchronous=run.rounds.holds_model_on_server,
        names=layout.names if server and layout else (),
        shapes=layout.shapes if server and layout else (),
        strategy=strategy_text if server else "",
        last_issued_round=run.progress.ledger.next_round - 1,
        needs_equal_optimizers=must_sync,
        judges_updates=run.has_plain_loss and not (run.job.exact or run.job.has_owners),
        agreeing=() if must_sync else tuple(sorted(membership.checks.agreeing)),
        at_once=at_once,
        discards_work=at_once and not _can_finish_round(run, len(members)),
        needs_report=any(each.timed for each in run.progress.ledger.issued.values()),
    )


def _can_finish_round(run: Run, num_members: int) -> bool:
    """Return whether the scripts still run, and enough agents are left to agree on a result."""
    strategy = run.planning.strategy
    has_enough = strategy is None or num_members >= strategy.exchange.required_members()
    is_over = run.progress.script_end_reason or run.final_failure or must_end_rollouts(run)
    return has_enough and not is_over


def reprobe_links(run: Run) -> Steps:
    """Measure the links again, because the synchronisation times contradict or hide them.

    After each contradiction, the interval until the next measurement doubles.
    """
    yield from drain_rounds(run)
    if run.is_interrupted:
        return
    measurements = run.measurements
    if is_routine_probe_due(run):
        cause = "they may have become faster"
    else:
        cause = "synchronisation times have changed"
        measurements.link_probe_interval_s *= 2
    run.outbox.log(events.LinksDoubted(text=f"measuring the links again, because {cause}"))
    measurements.routine_probe_elapsed_s = run.elapsed_s + ROUTINE_PROBE_INTERVAL_S
    measurements.has_doubtful_links = False
    measurements.next_link_probe_s = run.now_s + measurements.link_probe_interval_s
    yield from survey_group_again(run)
    if not run.is_interrupted:
        measurements.sync_cost = replace(
            SYNC_COST_PRIOR, intercept=measurements.sync_cost.intercept
        )
        measurements.member_timings.clear()
        measurements.throughput.begin(measurements.throughput.arm, measurements.throughput.decision)
        run.planning.last_replan_check_s = -math.inf


def recover_group(run: Run) -> Steps:
    """Form a group of the surviving agents, and release the samples of the lost ones.

    If no member survives, an idle agent continues from the standby copy.
    """
    membership = run.membership
    run.progress.begin_recovery(_usual_round_s(run))
    run.results.partial_checkpoint = None  # members drop requests of an aborted group
    # The first plan may have just chosen a server.
    membership.server.is_used |= run.rounds.holds_model_on_server
    yield from wait_for_server(run)
    survivors = [name for name in membership.group.members if name in membership.up_to_date]
    is_takeover = not survivors
    survivors = survivors or continue_from_copy(run)
    ledger = run.progress.ledger
    plan = run.planning.plan
    old_members = {*membership.group.members, *(plan.shares if plan else ())}
    yield from form_group(run, survivors, at_once=True)
    if membership.is_aborted:
        return
    run.rounds.recover(old_members, is_takeover)
    log_ledger(run)
    reason = _take_abort_reason(membership, old_members - membership.members.keys())
    if run.simulator and run.reached_limit() and old_members == set(survivors) and ledger.is_idle:
        return  # Only the last rollout was given up.
    yield from replan(run, reason)


def _usual_round_s(run: Run) -> float:
    """Return the median time of recent rounds, or else the prediction for the current one."""
    issued = run.progress.ledger.issued
    if (measured_s := run.measurements.throughput.median_round_s()) or not issued:
        return measured_s
    leases = issued[min(issued)].leases
    devices = run.membership.known_devices | {device.name: device for device in run.world.devices}
    times_s = (
        lease.num_steps * device.step_s(round(lease.num_samples / lease.num_steps))
        for device in devices.values()
        if (lease := leases.get(device.name)) is not None and lease.num_samples
    )
    return max(times_s, default=0.0)


def _take_abort_reason(membership: GroupMembership, lost: set[str]) -> str:
    """Return why the group was formed again, and clear that reason."""
    reason, membership.abort_reason = membership.abort_reason, ""
    return reason or (_describe_loss(lost) if lost else "a synchronisation was aborted")


def _describe_loss(names: Collection[str]) -> str:
    return f"{' and '.join(sorted(names))} {'was' if len(names) == 1 else 'were'} lost"


def choose_transport(run: Run, names: Collection[str]) -> Steps:
    """Decide whether a new group needs a server, and if so, wait for it."""
    server = run.membership.server
    used_server, server.is_used = server.is_used, needs_server(run, names)
    if server.is_used and not used_server:
        server.awaited_since_s = run.now_s
    yield from wait_for_server(run)


def replace_server(run: Run, reason: str) -> None:
    """Evict a silent server, so that a new one is started.

    Its messages are ignored from now on, because the agents have closed their connections to it.
    """
    server = run.membership.server
    server.await_another(run.now_s)
    server.fenced_pids.add(server.pid)
    run.outbox.evicted.append(SERVER)
    run.outbox.log(events.Server(state="suspected", reason=reason))
    run.membership.abort("the server was lost")


def wait_for_server(run: Run) -> Steps:
    """Wait for the server if one is needed and is not connected."""
    server = run.membership.server
    if not server.is_missing:
        return
    yield Wait(
        lambda: server.hello is not None,
        "the parameter server to start",
        timeout_s=SERVER_TIMEOUT_S,
    )
    if server.hello is None:
        raise TrainingError(
            f"No new parameter server started within {SERVER_TIMEOUT_S:.0f} s. Check the run's "
            "log, and then resume from a checkpoint."
        )


def newcomers(run: Run) -> list[str]:
    """Return the agents that are fully measured, and neither in the group nor idle by plan."""
    membership = run.membership
    outside = membership.survey.phases.keys() - {*membership.group.members} - run.planning.left_out
    surveyed = (name for name in outside if membership.survey.phases[name] == "done")
    return sorted(name for name in surveyed if membership.members[name].device)


def admit_newcomers(run: Run) -> Steps:
    """Replan with the newcomers. The group is formed again only if the new plan uses them."""
    membership = run.membership
    arriving = newcomers(run)
    run.planning.left_out.update(arriving)
    if _is_too_late(run, arriving):
        text = f"Adding {' and '.join(arriving)} now would not make the run end sooner."
        run.outbox.log(events.Note(text=text))
    else:
        yield from _replan_with(run, arriving)
    for name in sorted(membership.missing & run.planning.left_out):
        membership.missing.discard(name)
        membership.num_rejoined += 1
        run.outbox.log(events.Agent(member=name, state="rejoined", reason="it stands by"))


def _is_too_late(run: Run, arriving: list[str]) -> bool:
    """Return whether newcomers would not make up for the time that their state takes to send."""
    job, plan = run.job, run.planning.plan
    is_free = job.strategy == "auto" and not (job.agents.use_all or job.deterministic)
    max_fraction = 1.0 if run.rounds.trains_while_regrouping else MIN_CHANGE_GAIN
    is_costly = has_large_state(run) and handover_fraction(run, arriving) > max_fraction
    if plan and is_free and is_costly and not run.planning.waiting_reason:
        with suppress(JobError):  # Replanning rejects newcomers that make a plan impossible.
            return not would_gain(run, plan)
    return False


def _replan_with(run: Run, arriving: list[str]) -> Steps:
    """Replan with newcomers, and reject them if they alone make a plan impossible."""
    membership = run.membership
    could_train = not run.planning.waiting_reason
    names = " and ".join(arriving)
    if not membership.is_aborted:
        yield from replan(run, f"{names} joined")
    if could_train and run.planning.waiting_reason:
        for name in sorted(membership.members.keys() & set(arriving)):
            run.reject_agent(name, run.planning.waiting_reason)
        yield from replan(run, f"{names} cannot take part")


def replan(run: Run, cause: str) -> Steps:
    """Plan for the connected agents. If no plan is possible, record why more agents are needed."""
    planning = run.planning
    membership = run.membership
    try:
        planning.waiting_reason = ""
        decide_plan(run, cause)
    except JobError as error:
        if excluded := planning.excluded_members(run.now_s) & membership.members.keys():
            for name in sorted(excluded):  # better than waiting for agents that may never come
                readmit_on_probation(run, name)
            yield from replan(run, cause)
            return
        if resting_agents(run):
            run.progress.main_role.home = ""
            yield from replan(run, cause)
            return
        planning.waiting_reason = str(error)
        return
    yield from match_group_to_plan(run)


def match_group_to_plan(run: Run) -> Steps:
    """Form a new group if the plan needs other agents, another transport or equal states."""
    membership = run.membership
    planning = run.planning
    while planning.plan and not run.is_interrupted:
        shares = planning.plan.shares
        # An agent that is lost before it has entered the group aborts nothing.
        lost = shares.keys() - membership.members.keys() - {*membership.group.members}
        if lost and not membership.is_aborted:
            yield from replan(run, _describe_loss(lost))
            return
        yield from run.rounds.prepare_plan(shares)
        if membership.is_aborted or run.stop_reason:
            return
        keeps_transport = membership.server.is_used == needs_server(run, shares.keys())
        # A round that belongs to one agent does not depend on the rest of the group.
        is_idle = run.progress.ledger.is_idle or not run.rounds.exchanges_together
        if keeps_transport and _fits_plan(run, is_idle):
            return
        if not is_idle and (membership.server.is_used or not keeps_transport):
            yield from drain_rounds(run)  # a server knows one group and one strategy at a time
            continue
        holders = membership.group.members
        wanted = sorted(shares, key=lambda m: (m not in holders, m))
        if run.job.script is not None:  # the first script saves, so it must have missed the least
            wanted.sort(key=[*holders, *wanted].index)
        if membership.up_to_date.isdisjoint(wanted) and not run.rounds.holds_model_on_server:
            wanted = [*holders, *wanted]  # the holders must pass on the parameters first
        yield from choose_transport(run, wanted)
        if not membership.is_aborted:
            yield from form_group(run, wanted, at_once=False)
        if not membership.is_aborted:
            follow_new_group(run)


def _fits_plan(run: Run, is_idle: bool) -> bool:
    """Return whether the current group can run the plan."""
    membership = run.membership
    planning = run.planning
    assert planning.plan is not None
    has_same_strategy = run.progress.issued_strategy == repr(planning.strategy)
    return (
        set(membership.group.members) == planning.plan.shares.keys()
        and membership.group.is_asynchronous == run.rounds.holds_model_on_server
        and not _must_sync_optimizers(run)
        and (is_idle or has_same_strategy or not membership.server.is_used)
    )


def needs_server(run: Run, names: Collection[str]) -> bool:
    """Return whether the strategy needs a server, or some agents cannot reach each other."""
    return run.planning.requests_server or bool(run.membership.unreachable_pairs(names))
