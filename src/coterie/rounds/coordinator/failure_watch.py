"""Watches for agents that are silent or stuck, and for a group in which all wait for each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.group.evaluate_and_save import find_successor
from coterie.rounds.coordinator.group.schedule import expected_round_s
from coterie.rounds.coordinator.reconnects import ask_for_progress
from coterie.rounds.coordinator.set_aside import is_replaceable, resolve_abort, suspend
from coterie.rounds.coordinator.state.agents import (
    ABSENCE_LIMIT_S,
    EVICT_AFTER_S,
    NUM_ROUND_TRIPS,
    STUCK_S,
    AgentRecord,
    Liveness,
)
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events

ABORT_GRACE_S = 1.0  # the wait for a failure to be noticed before an aborted round is retried
TAKEOVER_AFTER_S = 4.0  # the shortest silence after which an idle agent replaces a lone one
STALL_S = 15.0  # without computation or transfer; it doubles each time, in case it is too short
FORGET_STALL_FACTOR = 100  # After this many times the doubled limit, a stall is a separate one.


class FailureWatch:
    """Suspects, readmits and evicts the agents of a run. `lose` continues without an agent."""

    def __init__(self, run: Run, lose: Callable[[str, str, float], None]) -> None:
        self._run = run
        self._lose = lose
        self._isolated_s = 0.0  # when no agent was last heard at all
        self._stall_s = STALL_S
        self._stalled_s = 0.0

    def record_message(self, name: str) -> None:
        """Record a sign of life, and resynchronise an irreplaceable agent after a silence.

        Messages in both directions may have been lost during the silence.
        """
        run = self._run
        membership = self._run.membership
        detector = membership.members[name].detector
        was_silent = detector.liveness(run.now_s) is not Liveness.ALIVE
        detector.record(run.now_s)
        if not was_silent or run.is_ending or not run.rounds.exchanges_together:
            return
        if self._is_indispensable(name) and not membership.is_aborted:
            ask_for_progress(run, name)

    def try_readmit(self, name: str, message: Any) -> bool:
        """Readmit a suspected agent unless it is still stuck, and return whether it was."""
        run = self._run
        membership = self._run.membership
        agent = membership.suspects[name]
        agent.detector.record(run.now_s)
        if isinstance(message, messages.Heartbeat):
            agent.detector.record_computing(message.computing_s, run.now_s)
        if self._is_stuck(agent):  # readmitted now, it would be suspected again at once
            return False
        membership.members[name] = membership.suspects.pop(name)
        run.outbox.log(events.Agent(member=name, state="returned"))
        run.outbox.send(name, run.status_message_for(name))
        if not (isinstance(message, messages.Heartbeat) and agent.has_moved(message)):
            run.announce_back_off(name)
        return True

    def check_agents(self) -> None:
        """Suspend the agents that are silent or stuck, and evict them after a long silence."""
        run = self._run
        membership = self._run.membership
        agents = {**membership.members, **membership.suspects}
        alive = {n for n, a in agents.items() if a.detector.liveness(run.now_s) is Liveness.ALIVE}
        if not alive:
            self._isolated_s = run.now_s
        for name, agent in agents.items():
            if membership.find(name) is agent:
                self._check_agent(name, agent)
        remote = {*filter(run.is_remote, agents)}
        if len(remote) > 1 and remote.isdisjoint(alive):  # This machine is probably at fault.
            for name in remote:
                membership.back_offs.pop(name, None)

    def check_group(self, waited_s: float) -> None:
        """Have the group formed again after an abort, or if it has stalled for `waited_s`."""
        run = self._run
        membership = self._run.membership
        aborted_s = membership.abort_reported_at_s
        if run.now_s > self._stalled_s + FORGET_STALL_FACTOR * self._stall_s:
            self._stall_s = STALL_S
        if membership.is_aborted or (aborted_s is None and waited_s <= self._stall_s):
            return
        members = [each for name in membership.group.members if (each := membership.find(name))]
        round_trip_s = max((each.detector.round_trip_s for each in members), default=0.0)
        margin_s = NUM_ROUND_TRIPS * round_trip_s
        if aborted_s is not None:
            if run.now_s > aborted_s + ABORT_GRACE_S + margin_s:
                resolve_abort(run)
        elif members and all(self._waiting_s(each) > self._stall_s + margin_s for each in members):
            text = f"no agent has computed or sent anything for {self._stall_s:.0f} s"
            run.outbox.log(events.RunWarning(text=f"The group is formed again, because {text}."))
            self._stall_s = 2 * self._stall_s
            self._stalled_s = run.now_s
            membership.abort_reason = text
            membership.first_to_abort = ""
            resolve_abort(run)

    def _waiting_s(self, agent: AgentRecord) -> float:
        is_alive = agent.detector.liveness(self._run.now_s) is Liveness.ALIVE
        return agent.waiting_s if is_alive else 0.0

    def _check_agent(self, name: str, agent: AgentRecord) -> None:
        run = self._run
        membership = self._run.membership
        detector = agent.detector
        liveness = membership.liveness(name, run.now_s)
        silence = f"silent for {detector.silence_s(run.now_s):.1f} s"
        if liveness is not Liveness.ALIVE and self._should_evict(name, liveness):
            run.outbox.evicted.append(name)
            membership.absent.update(filter(run.is_remote, [name]))
            self._lose(name, silence, run.now_s)
        elif name not in membership.members:
            return
        elif liveness is Liveness.ALIVE:
            if self._is_blocking(name) and is_replaceable(run, name):
                place = f" at {agent.heartbeat.place}" if agent.heartbeat.place else ""
                suspend(run, name, f"no progress for {detector.computing_s:.0f} s{place}")
        elif is_replaceable(run, name):
            if not run.rounds.is_silence_harmless(name, detector.silence_s(run.now_s)):
                suspend(run, name, silence)
        elif run.has_begun and name not in membership.group.members:
            membership.forget_links(name)  # Neither a plan nor a newcomer may wait for it.
            run.planning.left_out.discard(name)

    def _should_evict(self, name: str, liveness: Liveness) -> bool:
        """Return whether to give up on a silent agent.

        Giving up on the only holder of the model loses steps. That is pointless while no other
        agent responds, which may well mean that this machine is the one that is offline.
        """
        run = self._run
        is_only_script = run.job.is_queued_script and len(run.membership.members) == 1
        if is_only_script and not (run.has_begun or run.stop_reason or run.is_ending):
            return False  # It may train by itself, and its native code may block the heartbeats.
        if not self._is_indispensable(name):
            return liveness is Liveness.FAILED or (bool(run.stop_reason) and not run.is_ending)
        if not run.is_remote(name) or run.stop_reason or run.is_ending:
            return liveness is Liveness.FAILED
        last_sign_s = run.membership.last_sign_s(name)
        limit_s = EVICT_AFTER_S
        if find_successor(run) is not None:  # Wait as long as it would take to repeat the steps.
            patience_s = run.membership.members[name].detector.patience_s
            lost_s = last_sign_s - run.results.last_copied_s
            limit_s = min(limit_s, max(TAKEOVER_AFTER_S, patience_s, lost_s))
        is_late = run.now_s > max(last_sign_s, self._isolated_s) + limit_s
        return is_late or run.now_s > last_sign_s + ABSENCE_LIMIT_S

    def _is_indispensable(self, name: str) -> bool:
        """Return whether only this agent holds the parameters."""
        run = self._run
        membership = self._run.membership
        is_member = name in membership.group.members and name in membership.members
        return run.has_begun and is_member and not is_replaceable(run, name)

    def _is_blocking(self, name: str) -> bool:
        """Return whether an agent is stuck while another one waits for it.

        This is never so after a script has ended, nor in a deterministic run, whose group must not
        depend on timing.
        """
        run = self._run
        members = self._run.membership.members
        is_exempt = run.job.deterministic or bool(run.progress.script_end_reason)
        if is_exempt or not self._is_stuck(members[name]):
            return False
        others = members.keys() & set(run.membership.group.members) - {name}
        idle_s = (run.now_s - members[other].detector.last_busy_s for other in others)
        return run.rounds.is_stuck_agent_blocking(
            are_others_stuck=all(self._is_stuck(members[other]) for other in others),
            is_another_idle=any(seconds > STUCK_S for seconds in idle_s),
        )

    def _is_stuck(self, agent: AgentRecord) -> bool:
        if self._run.shares_rollouts:  # An operation is only a step or a few updates.
            return agent.detector.computing_s > max(STUCK_S, 2 * expected_round_s(self._run))
        plan = self._run.planning.plan
        scores = self._run.results.scores
        return agent.detector.is_stuck(
            max(plan.round_s if plan else 0.0, scores.seconds if scores else 0.0)
        )
