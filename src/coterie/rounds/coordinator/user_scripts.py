"""Handles the messages of users' training scripts, and decides which scripts run to their end.

A script may evaluate and save its model after the training loop, so it continues only if it has the
final weights. `Stop(at_once=True)` ends a script immediately.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import TypeAdapter, ValidationError

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import ScriptEndedEarly, SharedValue, TrackersWanted
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.config.hidden_secrets import hide_url_secrets
from coterie.errors import TrainingError
from coterie.rounds.coordinator.decisions.script_steps import may_leave_timed
from coterie.rounds.coordinator.decisions.script_strategies import has_own_loop
from coterie.rounds.coordinator.group.cut_blocks import note_held_rounds
from coterie.rounds.coordinator.group.frozen_weights import send_files
from coterie.rounds.coordinator.group.local_steps import (
    LAST_STEP_KEY,
    OBSTACLE_KEY,
    end_round_at,
    rule_out_local_steps,
)
from coterie.rounds.coordinator.group.regroup import fall_back_to_checkpoint, restart_scripts
from coterie.rounds.coordinator.group.script_shares import note_barriers, note_division
from coterie.rounds.coordinator.main_process import release_output, resting_agents
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.event_text import printable
from coterie.tracebacks import split_traceback

_STEP_RANGES = TypeAdapter(list[tuple[int, int]])
_PARTS_KEY = "whole parts"
USED_WEIGHTS = "the script evaluates, saves or ends within an epoch"
MAX_NOTES = 10
ScriptMessage = (
    messages.UserEpochStarted
    | messages.UserLoopEnded
    | messages.ScriptOutput
    | messages.EpochOrder
    | messages.StepLoss
    | messages.RestartNeeded
    | messages.RoundsHeld
    | messages.ChangedVariables
    | messages.MovePrepared
    | messages.BatchDivision
    | messages.WeightsUsed
    | ScriptBarriers
    | SharedValue
    | ScriptEndedEarly
    | TrackersWanted
    | messages.RunFailed
)


def handle_script_message(run: Run, name: str, message: ScriptMessage) -> None:
    """Handle a script's message, and raise TrainingError if it ends the run."""
    match message:
        case messages.ScriptOutput():
            _handle_output(run, name, message)
        case TrackersWanted() if run.job.script is not None:
            _request_trackers(run, name, message)
        case messages.BatchDivision() if message.restart_reason:
            _restart_scripts(run, message)
        case messages.BatchDivision():
            note_division(run, message)
        case messages.WeightsUsed() if run.job.script is not None:
            _handle_used_weights(run, message)
        case ScriptBarriers():
            note_barriers(run, name, message)
        case messages.EpochOrder():
            _compare_order(run, name, message)
        case messages.RestartNeeded() if run.speaks_for_all(name):
            _handle_restart_request(run, printable(message.reason))
        case messages.RoundsHeld():
            note_held_rounds(run, name, message)
        case messages.ChangedVariables():
            run.progress.changed_variables[name] = set(message.names)
        case messages.MovePrepared():
            run.progress.main_role.replies[name] = message
        case messages.StepLoss():
            for part in message.parts:
                run.progress.step_losses.add(part)
        case SharedValue(collected_in=(version, num_epochs)):
            _collect_value(run, name, message, version, num_epochs)
        case SharedValue():
            _share_value(run, name, message)
        case ScriptEndedEarly():
            _handle_early_end(run, name, message)
        case messages.RunFailed():
            report_output(run, name, message.traceback)
            raise TrainingError(message.reason)
        case messages.UserEpochStarted():
            _handle_epoch_started(run, name, message.data_epoch)
        case messages.UserLoopEnded():
            _handle_loop_ended(run, name)


def output_events(member: str, message: messages.ScriptOutput) -> list[events.Record]:
    """Return the events that show a script's output."""
    text = _shown_text(message)
    if message.is_unfinished:
        return [events.ScriptProgress(member=member, text=text)]
    return [events.ScriptOutput(member=member, text=line) for line in text.split("\n")]


def _shown_text(message: messages.ScriptOutput) -> str:
    # Errors and libraries' logs may quote a URL with a secret.
    return message.text if message.stream in ("", "stdout") else hide_url_secrets(message.text)


def _handle_output(run: Run, name: str, message: messages.ScriptOutput) -> None:
    """Show the output of the main process, and hold that of the other agents."""
    progress = run.progress
    if message.round == -1 and run.has_begun:  # A late script repeats what the first ones printed.
        return
    progress.main_agent = progress.main_agent or min(run.own_agents or (name,))
    is_shown = name == progress.main_agent and not run.is_done
    if message.round is None or not message.stream or (message.is_unfinished and is_shown):
        for event in output_events(name, message):
            run.outbox.log(event)
    elif not message.is_unfinished:
        progress.output.hold(name, message.round, _shown_text(message).split("\n"))
        if is_shown:
            release_output(run, name)


def _compare_order(run: Run, name: str, order: messages.EpochOrder) -> None:
    """Raise TrainingError if two agents' samplers have formed different batches."""
    if order.data_epoch > run.progress.num_script_epochs:
        return
    first, digest = run.progress.epoch_orders.setdefault(order.data_epoch, (name, order.digest))
    if digest != order.digest:
        raise TrainingError(
            f"The loader's sampler formed different batches on {first} and {name} in epoch "
            f"{order.data_epoch + 1}. Give it the same seed on all agents, and do not let it "
            "depend on values that only one agent has."
        )


def add_note(run: Run, text: str) -> None:
    """Have the summary repeat a script's warning."""
    notes = run.progress.script_notes
    if (text := printable(text)) not in notes and len(notes) < MAX_NOTES:
        notes.append(text)


def _handle_restart_request(run: Run, reason: str) -> None:
    """Restart the scripts. An interrupted run ends instead, and does not save their wrong state."""
    is_saving = run.stop_reason == INTERRUPTED and not (run.is_ending or run.is_done)
    if is_saving and not run.progress.script_end_reason:
        fall_back_to_checkpoint(run, f"{reason} The run therefore ends without a new checkpoint.")
    restart_scripts(run, reason)


def _restart_scripts(run: Run, division: messages.BatchDivision) -> None:
    """Restart from the newest checkpoint with a stricter division, unless that was tried."""
    tried = run.progress.restored_division
    if run.is_done or run.stop_reason or (tried and tried.num_parts <= division.num_parts):
        return
    run.outbox.log(events.Agreed(key=_PARTS_KEY, value=str(division.num_parts)))
    run.is_restart_planned = True
    fall_back_to_checkpoint(run, f"{division.restart_reason} All scripts restart to stay exact.")


def _handle_used_weights(run: Run, message: messages.WeightsUsed) -> None:
    """End local steps, and restart the scripts if one has ended because it lacked the weights."""
    rule_out_local_steps(run, USED_WEIGHTS)
    if run.is_done or not message.needs_restart:
        return
    reason = f"All scripts restart without local steps, because {USED_WEIGHTS}"
    if run.planning.requested_strategy or not has_own_loop(run):
        end_round_at(run, message.last_step)
        reason = "All scripts restart, so that the agents synchronise after the script's last step"
    run.is_restart_planned = True
    fall_back_to_checkpoint(run, reason)


def restore_division(run: Run, past_events: Iterable[Mapping[str, Any]]) -> None:
    """Adopt the division and the output folders that were agreed under an earlier coordinator."""
    for event in (each for each in past_events if each["kind"] == "agreed"):
        if event["key"] == _PARTS_KEY:
            num_parts = int(event["value"])
            division = messages.BatchDivision(cuts="never", num_parts=num_parts, needs_main=True)
            run.progress.batch_division = run.progress.restored_division = division
        if event["key"] == OBSTACLE_KEY:
            run.progress.local_obstacle = event["value"]
        if event["key"] == LAST_STEP_KEY:
            run.progress.last_script_step = int(event["value"])
        if event["key"].startswith(SharedValue.SET_UP) or is_log_version(event):
            run.progress.shared_values[event["key"]] = event["value"]


def is_log_version(event: Mapping[str, Any]) -> bool:
    """Return whether an event gives the number of a Lightning logger's folder."""
    return bool(event["kind"] == "agreed" and event["key"].startswith("logger "))


def _request_trackers(run: Run, name: str, message: TrackersWanted) -> None:
    """Start the requested trackers. They use the owner's accounts, so remote agents are ignored."""
    trackers = sorted({*message.trackers})
    if not run.is_remote(name):
        run.outbox.log(events.Track(member=name, trackers=trackers))
    elif not run.own_agents and not run.job.track:
        text = (
            f"{name} joined remotely, so it cannot start experiment trackers. Start the run with "
            f"--set track={','.join(trackers)} instead."
        )
        run.outbox.log(events.RunWarning(text=text))


def _share_value(run: Run, name: str, message: SharedValue) -> None:
    """Broadcast the value of the main process to the group, or send the totals of some steps."""
    values = run.progress.shared_values
    if message.key.startswith(messages.StepLoss.TOTALS_KEY):
        run.outbox.send(name, message.model_copy(update={"value": _step_totals(run, message)}))
    elif message.key.startswith(key := SharedValue.SET_UP):
        known = json.loads(values.get(key, "[{}, []]"))
        if any(own := json.loads(message.value)):
            values[key] = json.dumps(known := [own[0] or known[0], sorted({*known[1], *own[1]})])
            run.outbox.log(events.Agreed(key=key, value=values[key]))
        first = min([*run.membership.members, name], key=run.rank_for_main_process)
        response = json.dumps([_deciding_agent(run) or first, *known])
        run.outbox.send(name, message.model_copy(update={"value": response}))
    elif message.key == SharedValue.IS_RESTART:
        run.outbox.send(name, message.model_copy(update={"value": json.dumps(run.is_auto_resumed)}))
    elif message.key in values:
        run.outbox.send(name, message.model_copy(update={"value": values[message.key]}))
    elif name == (_deciding_agent(run) or name):
        values[message.key] = message.value
        run.outbox.log(events.Agreed(key=message.key, value=message.value))
        run.send_to_group(message)


def _step_totals(run: Run, request: SharedValue) -> str:
    try:
        ranges = _STEP_RANGES.validate_json(request.value)
    except ValidationError as error:
        raise BadMessage("A request for the totals of steps must list their ranges.") from error
    return json.dumps([run.progress.step_losses.totals(range(*each)) for each in ranges])


def _deciding_agent(run: Run) -> str:
    """Return the main agent, or else its successor.

    An agent that is still joining comes last, because it may be waiting for the asking one's state.
    """
    progress = run.progress
    membership = run.membership
    joining = progress.late_members - membership.group_acks.keys()
    names = filter(membership.members.__contains__, membership.group.members)
    return min(names, key=lambda name: (name != progress.main_agent, name in joining), default="")


def _collect_value(
    run: Run, name: str, message: SharedValue, version: int, num_epochs: int
) -> None:
    """Respond with the values of all members, or with those so far if some may never be sent."""
    membership = run.membership
    progress = run.progress
    is_intact = version == membership.group.version and not membership.is_aborted
    has_passed = progress.num_script_epochs > num_epochs or progress.script_end_reason
    awaited = membership.members.keys() & membership.group.members
    responses = progress.collected_values.add(
        message.key, name, message.value, awaited if is_intact and not has_passed else ()
    )
    for receiver, values in responses.items():
        if receiver in membership.members:
            run.outbox.send(receiver, message.model_copy(update={"value": values}))


def _handle_epoch_started(run: Run, name: str, data_epoch: int) -> None:
    progress = run.progress
    if run.rounds.scripts_meet_at_barriers and (run.stop_reason or may_leave_timed(run)):
        progress.awaited_scripts.discard(name)  # Fixed rounds need all loops at the same step.
    else:
        progress.awaited_scripts.clear()  # the other scripts either start it too or end
    next_epoch = progress.ledger.num_epochs + len(progress.ledger.free)  # the latest possible one
    progress.num_script_epochs = max(progress.num_script_epochs, min(data_epoch, next_epoch) + 1)
    for guest in sorted(progress.ended_guests):
        send_away(run, guest)
    progress.ended_guests.clear()


def send_away(run: Run, name: str) -> None:
    """Continue without a remote or late agent whose script has ended."""
    run.progress.finished_guests |= {name} & run.membership.members.keys()
    run.outbox.send(name, messages.Stop(reason="its script ended before the run", at_once=True))


def _handle_loop_ended(run: Run, name: str) -> None:
    """Handle the end of a script's training loop, and discard rounds that nobody will train."""
    progress = run.progress
    progress.awaited_scripts.discard(name)
    if run.job.script is None:
        return
    if progress.queues.by_agent:  # A last round commits the steps that all agents have taken.
        if name == _deciding_agent(run):
            progress.script_end_reason = f"the script of {name} ended"
        else:
            progress.ended_guests.add(name)
        return
    # A script that has missed steps may stop early by mistake, so the first one decides.
    is_late = name in progress.late_members and name in run.membership.group.members[1:]
    if is_late or not run.speaks_for_all(name):
        if progress.ledger.is_idle:  # the others are about to end, or to start another epoch
            progress.ended_guests.add(name)
        else:
            send_away(run, name)
        return
    if not progress.ledger.is_idle:
        progress.awaited_scripts.clear()
    progress.script_end_reason = progress.script_end_reason or f"the script of {name} ended"
    if run.has_begun and not progress.ledger.is_idle and not run.membership.is_aborted:
        run.membership.abort(progress.script_end_reason)


def _handle_early_end(run: Run, name: str, message: ScriptEndedEarly) -> None:
    """Handle a script that ended before its first batch.

    If another agent has trained, the exception is specific to this script. Otherwise, all scripts
    would raise it, so the run ends.
    """
    progress = run.progress
    if not message.reason or message.is_exit:
        continues = run.has_begun or (run.is_remote(name) and run.own_agents)  # without it
        if not continues and not progress.script_end_reason:
            report_output(run, name, message.output)
            progress.script_end_reason = f"the script of {name} ended"
            progress.main_agent = name  # The run waits for the files of its exit handlers.
            run.final_failure = message.reason and f"{name}: {message.reason}"
        return
    warning = f"{name}: {message.reason}"
    have_others_trained = (progress.reported_rounds.keys() & run.membership.members.keys()) - {name}
    if not (have_others_trained or run.is_ending or run.stop_reason):
        report_output(run, name, message.output)
        run.membership.survey.forget(name)
        run.membership.members.pop(name, None)  # it exits by itself, which is not a failure
        raise TrainingError(warning)
    run.outbox.log(events.RunWarning(text=warning))


def report_output(run: Run, name: str, text: str) -> None:
    """Log the output of a script that ends the run, or keep its traceback for the final error."""
    release_output(run, name)
    _, traceback = split_traceback(f"\n{text}")
    if traceback:
        run.failure_traceback = run.failure_traceback or traceback
    if not traceback or run.job.agents.in_pool:  # A pool may end the job without that error.
        log_script_output(run, name, text)


def log_script_output(run: Run, name: str, text: str) -> None:
    """Log a script's last output once, since the other scripts print the same."""
    for line in () if run.is_done else text.splitlines():
        run.outbox.log(events.ScriptOutput(member=name, text=line))


# -- the end of training --------------------------------------------------------------------------


def stop_scripts(run: Run) -> None:
    """Stop all agents, and first send the final weights to idle ones whose scripts continue."""
    membership = run.membership
    state = run.results.final_state
    for name in [*membership.connected_names, *membership.suspects]:
        if state is not None and _needs_final_state(run, name):
            spare = sorted(file for file in state.files if file.startswith("state/"))[1:]
            files = {file: data for file, data in state.files.items() if file not in spare}
            send_files(run, name, state.meta["round"], files)
            run.outbox.send(name, run.stop_message())
        else:
            run.outbox.send(name, run.stop_message_for(name))


def _needs_final_state(run: Run, name: str) -> bool:
    """Return whether an idle agent's script should get the final weights and continue.

    A local script does not if another local agent has trained, because it would overwrite that
    agent's files with results that lack the epochs it missed. The same holds if the main process
    has moved away from it. Other remote agents may use another folder, so their scripts continue.
    """
    membership = run.membership
    member = membership.members.get(name)
    if member is None or member.ready is None or run.final_failure or run.has_final_weights(name):
        return False
    if name in resting_agents(run):
        return False
    neighbours = (
        other
        for other in membership.members
        if run.has_final_weights(other) and membership.host_of(other) == membership.host_of(name)
    )
    return run.is_remote(name) or all(map(run.is_remote, neighbours))
