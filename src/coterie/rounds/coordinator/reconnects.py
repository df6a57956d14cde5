"""Resynchronises an agent whose connection has broken, which may have lost messages both ways."""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.set_aside import is_replaceable, suspend
from coterie.rounds.coordinator.state.run_state import Run

REPEAT_STOP_AFTER_S = 5.0


def handle_heartbeat(run: Run, name: str, heartbeat: messages.Heartbeat) -> None:
    """Record what a connected agent is doing, and follow it to a new connection or address."""
    membership = run.membership
    member = membership.members[name]
    member.detector.record_computing(heartbeat.computing_s, run.now_s)
    if run.is_ending:
        if heartbeat.waiting_s > REPEAT_STOP_AFTER_S:
            run.outbox.send(name, run.stop_message_for(name))
        return
    has_moved = member.has_moved(heartbeat)
    if not member.follow(heartbeat):
        return
    membership.forget_links(name)
    if has_moved:
        membership.survey.server_links.pop(name, None)
        membership.survey.outdated |= {pair for pair in run.measurements.links if name in pair}
    _resynchronize(run, name, "it has a new address" if has_moved else "its connection broke")
    if has_moved:  # Its earlier failures belong to another network.
        membership.back_offs.pop(name, None)


def _resynchronize(run: Run, name: str, reason: str) -> None:
    membership = run.membership
    member = membership.members[name]
    is_in_group = name in membership.group.members
    if run.resume is not None and not run.has_begun:
        reason = "a part of the checkpoint may have been lost on the network"
        run.outbox.send(name, messages.Stop(reason=reason, at_once=True, should_rejoin=True))
        run.lose_agent(name, reason)
    elif member.ready is None:
        ask_for_progress(run, name)
    elif not is_in_group and (member.is_outdated or not run.has_work(name)):
        run.outbox.send(name, run.status_message_for(name))
        if run.results.frozen_sender == name:
            run.results.drop_files_of(name)
        member.probed_s = None  # The request or its response may have been lost.
    elif is_replaceable(run, name) or not is_in_group:
        suspend(run, name, reason)
    elif name in membership.up_to_date and run.has_begun:
        ask_for_progress(run, name)
    else:
        membership.abort(f"{name} has reconnected")


def ask_for_progress(run: Run, name: str) -> None:
    """Ask an agent to introduce itself again, with the reports that may have been lost."""
    run.membership.awaiting_reconnect.add(name)
    run.outbox.send(name, messages.WhoAreYou())
