"""Updates the state of a run with the messages of its agents.

If the user's code raises the same exception on two agents, the task is at fault, and the run ends
with a final checkpoint. Until then the machine may be at fault, so the other agents continue.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import SERVER, Stop
from coterie.cluster.transport.control.timed_messages import QueueProgress
from coterie.planner.cost.goodput import fit_device
from coterie.planner.cost.throughput import Throughput
from coterie.rounds.coordinator import user_scripts
from coterie.rounds.coordinator.admission import (
    handle_hello,
    handle_ready,
    handle_reconnected,
    handle_refused,
)
from coterie.rounds.coordinator.decisions.guesses import with_memory_share
from coterie.rounds.coordinator.decisions.measurements import record_report
from coterie.rounds.coordinator.decisions.outlier_members import record_slopes
from coterie.rounds.coordinator.decisions.prediction_errors import record_fluctuation
from coterie.rounds.coordinator.failure_text import failure_text
from coterie.rounds.coordinator.group.compare_weights import record_digest
from coterie.rounds.coordinator.group.evaluate_and_save import find_successor, handle_scores
from coterie.rounds.coordinator.group.fill_queues import handle_progress
from coterie.rounds.coordinator.group.frozen_weights import send_withheld_checkpoint
from coterie.rounds.coordinator.group.receive_files import handle_chunk, handle_offer
from coterie.rounds.coordinator.group.survey_links import handle_links, handle_reachability
from coterie.rounds.coordinator.main_process import release_output
from coterie.rounds.coordinator.reconnects import handle_heartbeat
from coterie.rounds.coordinator.state.agents import PROBED_FIELDS
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.rounds.coordinator.state.progress import RunResults
from coterie.rounds.coordinator.state.run_report import log_final
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.world import Device, Layer

MAX_SKIPPED_ROUNDS = 3  # in a row
MIN_RETRY_GAIN = 2.0  # in the speed of an idle agent


def handle_message(run: Run, name: str, message: Any) -> None:
    """Handle a message from an agent or the server, and raise CoterieError if the run must end."""
    match message:
        case messages.Heartbeat():
            if name in run.membership.members:
                handle_heartbeat(run, name, message)
        case messages.Hello():
            handle_hello(run, message)
        case messages.Reconnected():
            handle_reconnected(run, name, message)
        case messages.TaskReady():
            handle_ready(run, name, message)
        case messages.JobRefused():
            handle_refused(run, name, message)
        case messages.RoundReport():
            _handle_report(run, name, message)
        case QueueProgress():
            handle_progress(run, name, message)
        case messages.ChunksHeld():
            if name in run.membership.members:
                run.membership.members[name].arrival.held = frozenset(message.chunks)
        case messages.CodeRaised():
            handle_raised(run, name, message)
        case messages.Rejection() | messages.DataWarning():
            run.outbox.log_problem(message)
            if isinstance(message, messages.DataWarning) and message.is_for_summary:
                user_scripts.add_note(run, message.text)
        case _ if isinstance(message, user_scripts.ScriptMessage):
            user_scripts.handle_script_message(run, name, message)
        case _:
            _handle_reply(run, name, message)


def _handle_reply(run: Run, name: str, message: Any) -> None:
    """Handle a response to one of the coordinator's requests."""
    match message:
        case messages.StepProfile():
            _handle_step_profile(run, name, message)
        case messages.HostReachability():
            handle_reachability(run, name, message)
        case messages.LinkMeasurements():
            handle_links(run, name, message)
        case messages.GroupFormed():
            _handle_group_formed(run, name, message)
        case messages.RoundAborted():
            _handle_round_aborted(run.membership, name, message, run.now_s)
        case messages.RoundSkipped():
            _handle_round_skipped(run, name, message)
        case messages.GradientsChecked():
            record_slopes(run, name, message)
        case messages.Scores():
            handle_scores(run, name, message)
        case messages.StateCopied():
            _handle_state_copied(run.results, message)
        case messages.StateChunk():
            handle_chunk(run, name, message)
        case FileOffer():
            handle_offer(run, name, message)


# -- measurements --------------------------------------------------------------------------------


def _handle_step_profile(run: Run, name: str, profile: messages.StepProfile) -> None:
    member = run.membership.members[name]
    measurements = run.measurements
    member.frozen_digest = profile.frozen_digest
    member.frozen_bytes = profile.frozen_bytes
    member.data_s = profile.data_s
    member.keeps_samples = profile.keeps_samples
    member.receives_test = profile.receives_test
    if member.device is None:
        send_withheld_checkpoint(run, name)
    # Agents that are training are estimated from their reports instead.
    if member.device is None or name in run.planning.left_out:
        device = _profiled_device(run, name, profile)
        before_s = member.device.step_s(run.job.batch) if member.device else 0.0
        is_faster = before_s > MIN_RETRY_GAIN * device.step_s(run.job.batch)
        if is_faster and run.rounds.trains_while_regrouping:
            run.planning.left_out.discard(name)  # As a newcomer, it is considered at once.
        member.step_bytes = profile.fixed_bytes, profile.bytes_per_sample
        member.device = with_memory_share(run, device)
        member.step_time_model, member.granted_cores = None, profile.cores
        measurements.solo_throughput.pop(name, None)
        layers = tuple(Layer(*figures) for figures in profile.chain)
        measurements.model_layers = measurements.model_layers or layers
    solo = measurements.solo_throughput.setdefault(name, Throughput())
    largest = max((batch for batch, _ in profile.timings), default=0)
    whole = min(run.job.batch, member.device.max_batch)
    if largest < whole:  # the agent is too slow to be timed on a whole batch
        solo.add(whole, 1, member.device.step_s(whole))
    for batch, seconds in profile.timings:
        if batch == largest >= whole:
            solo.add(batch, 1, seconds)
    if profile.warning:
        run.outbox.log(events.RunWarning(text=f"{name}: {profile.warning}"))
    figures = {key: value for key, value in asdict(member.device).items() if key in PROBED_FIELDS}
    figures |= {"assumed": True} if member.device.is_assumed else {}
    solo_per_s = measurements.solo_per_s(name)
    run.outbox.log(
        events.Measured(member=name, solo_per_s=solo_per_s, seconds=profile.seconds, **figures)
    )


def _profiled_device(run: Run, name: str, profile: messages.StepProfile) -> Device:
    guess = run.membership.members[name].guess
    if guess is not None and not profile.timings:
        return guess
    has_one_size = len({batch for batch, _ in profile.timings}) == 1
    return fit_device(name, profile.timings, _fastest_device(run) if has_one_size else None)


def _fastest_device(run: Run) -> Device | None:
    known = (member.device for member in run.membership.members.values() if member.device)
    return min(known, key=lambda device: device.step_s(run.job.batch), default=None)


# -- the group -----------------------------------------------------------------------------------


def _handle_round_aborted(
    membership: GroupMembership, name: str, message: messages.RoundAborted, now_s: float
) -> None:
    """Record an aborted round. The group is formed again unless a failure explains it soon."""
    group = membership.group
    is_joining = name in group.members and message.group_version == group.version
    if name in membership.members and membership.members[name].is_outdated and not is_joining:
        return
    # Rounds of an earlier group may still be in progress, unless it was replaced at once.
    if message.group_version < membership.recovered_version or membership.is_aborted:
        return
    if membership.abort_reported_at_s is None:
        membership.abort_reported_at_s = now_s
        membership.first_to_abort = name
    if message.unreachable != name and {name, message.unreachable} <= membership.members.keys():
        membership.broken_pairs.append((name, message.unreachable))


def _handle_group_formed(run: Run, name: str, ack: messages.GroupFormed) -> None:
    membership = run.membership
    outbox = run.outbox
    if ack.group_version != membership.group.version:
        return
    last_issued = run.progress.ledger.next_round - 1
    is_possible = 0 <= ack.round <= last_issued and ack.last_valid_round <= last_issued
    if name != SERVER and not is_possible:
        reason = (
            f"{name} joined the group with an impossible round, since the last one issued is "
            f"{last_issued}: {ack!r}"
        )
        run.expel(name, reason)
        return
    membership.group_acks[name] = ack
    if name == SERVER:
        return
    membership.members[name].is_outdated = False
    membership.up_to_date.add(name)
    if (back_off := membership.back_offs.get(name)) is not None:
        back_off.working_since_s = min(back_off.working_since_s, run.now_s)
    has_returned = name in membership.missing
    if has_returned or ack.has_restored_state:
        membership.missing.discard(name)
        membership.num_rejoined += has_returned
        state = "rejoined" if has_returned else "healed"  # healed means new or previously idle
        action = "received the parameters" if ack.has_restored_state else "joined the group"
        reason = f"{action} in {ack.seconds:.2f} s"
        outbox.log(events.Agent(member=name, state=state, reason=reason))


def _handle_round_skipped(run: Run, name: str, message: messages.RoundSkipped) -> None:
    """Log a missing contribution, and stop an agent that skips three rounds in a row."""
    run.outbox.log(events.Offence(member=name, reason=message.reason))
    strategy = run.planning.strategy
    if strategy is not None and not strategy.exchange.has_consensus:
        # Members that did not need this contribution count the round as complete.
        run.progress.skip_member(message.round, name)
    if name in run.progress.queues.by_agent:
        with run.progress.queues.changing(name) as queue:
            queue.has_failed = queue.is_closed = True
    if message.num_in_a_row >= MAX_SKIPPED_ROUNDS:
        reason = f"{message.num_in_a_row} rounds in a row: {message.reason}"
        run.outbox.send(name, messages.Stop(reason=reason, at_once=True))


# -- rounds --------------------------------------------------------------------------------------


def _is_brief(group: messages.Membership, name: str, report: messages.RoundReport) -> bool:
    """Return whether a report omits the round's samples, which only the first agents must list."""
    is_first = name in group.members[: messages.NUM_FULL_REPORTS]
    return report.trained == () and not (is_first and report.group_version == group.version)


def _handle_report(run: Run, name: str, report: messages.RoundReport) -> None:
    membership = run.membership
    progress = run.progress
    if not run.has_begun:
        raise BadMessage(f"{name} sent a report before the first round: {report!r:.80}")
    if is_brief := _is_brief(membership.group, name, report):
        report = report.model_copy(update={"cohort": membership.group.members})
    if name != SERVER and report.last_round < progress.ledger.next_round:
        if all(report.last_round > number for number in progress.reported_rounds.values()):
            progress.last_cohort = report.cohort
        progress.reported_rounds[name] = report.last_round
    if name in membership.members and membership.members[name].is_outdated:
        return  # its samples were given to others
    progress.edits_gradients |= report.edits_gradients
    if not is_brief:
        progress.commit_reports([report])
    is_newest = report.last_round == progress.ledger.next_round - 1
    if report.trained is not None and is_newest and name in membership.group.members:
        progress.queues.reports[name] = report
    log_final(run)  # must come first, since the report belongs to the current epoch
    record_fluctuation(run, name, report)
    record_report(run, name, report)
    if report.digest is not None and report.group_version == membership.group.version:
        record_digest(run, name, report)
    if name == (SERVER if membership.group.is_asynchronous else membership.group.members[0]):
        ledger = progress.ledger
        run.measurements.throughput.record(run.now_s, ledger.num_samples, ledger.committed)


# -- checkpoints ---------------------------------------------------------------------------------


def _handle_state_copied(results: RunResults, message: messages.StateCopied) -> None:
    """Record the longest checkpoint pause of any agent, since it delays all of them."""
    partial = results.partial_checkpoint
    if partial is not None and message.ticket == partial.after_round:
        partial.pause_s = results.last_save_pause_s = max(partial.pause_s, message.pause_s)


def handle_raised(run: Run, name: str, raised: messages.CodeRaised) -> None:
    """Stop the agent that raised an exception, or end the run."""
    if name not in run.membership.members:
        return
    if run.final_failure:
        _handle_raised_while_ending(run, name, raised)
        return
    run.progress.has_script_raised = True
    raised_by: tuple[str, ...] = (name,)
    is_certain = False
    if not run.is_remote(name):  # a remote agent must not be able to end the run
        number = run.progress.ledger.committed
        raised_by = run.raised_errors.add(name, raised.place, run.now_s, number)
        # Before the first round, an agent that fails repeatedly would keep all others waiting.
        is_certain = raised.is_certain_elsewhere or (
            not run.has_begun and raised_by.count(name) > 1
        )
    agents = sorted(set(raised_by))
    if len(agents) == 1 and not is_certain and _can_others_continue(run, name):
        run.outbox.send(name, Stop(reason=raised.reason, at_once=True))
        return
    release_output(run, name)
    text = failure_text(run.job, " and ".join(agents), raised)
    run.fail_after_saving(text, raised.traceback)


def _handle_raised_while_ending(run: Run, name: str, raised: messages.CodeRaised) -> None:
    """Stop waiting for the final checkpoint if an agent raises an exception while saving it."""
    membership = run.membership
    partial = run.results.partial_checkpoint
    is_saving = partial is not None and partial.group_version == membership.group.version
    if membership.is_aborted or not is_saving or name not in run.results.missing_members:
        return  # It was raised before the run began to end.
    if run.is_remote(name) and _can_others_continue(run, name):
        run.outbox.send(name, Stop(reason=raised.reason, at_once=True))
    else:
        run.fail(
            f"{run.final_failure} {name} could not save its state. Earlier checkpoints remain."
        )


def _can_others_continue(run: Run, name: str) -> bool:
    """Return whether the run can continue without an agent, if necessary from a checkpoint."""
    membership = run.membership
    if run.is_remote(name):
        return len(membership.members) > 1
    if not run.has_begun:
        return run.num_agents > 1
    others = membership.up_to_date & membership.members.keys() - {name}
    return bool(others) or find_successor(run, without=name) is not None
