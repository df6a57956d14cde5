"""Reports the agents that a run waits for, and stops waiting for them if they have to stop."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.rounds.coordinator.stalls import (
    BUSY_STOP_TIMEOUT_S,
    SILENT,
    STOP_TIMEOUT_S,
    Places,
    StallReporter,
    StopDeadline,
)
from coterie.rounds.coordinator.state.agents import AgentRecord, Liveness
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events


class StalledAgents:
    """Follows the heartbeats of a run's agents. `lose` continues without an agent."""

    def __init__(self, run: BaseRun, lose: Callable[[str, str, float], None]) -> None:
        self._run = run
        self._lose = lose
        self._reporters = defaultdict[str, StallReporter](lambda: StallReporter(run.outbox.log))
        self._deadline = StopDeadline()
        self._computing_s = -BUSY_STOP_TIMEOUT_S

    def record(self, name: str, message: object) -> None:
        """Record what a message shows about an agent's work."""
        run = self._run
        agent = self._run.membership.find(name)
        if agent is None:
            return
        if isinstance(message, messages.StateChunk | FileOffer):
            run.last_saving_s = run.now_s
        elif isinstance(message, messages.Heartbeat):
            agent.heartbeat = message
            if message.activity == "writing":
                run.last_saving_s = run.now_s
            elif message.activity == "computing":
                self._computing_s = run.now_s

    def report(
        self, key: str, progress: object, awaited: Collection[str], step_s: float = 0.0
    ) -> None:
        """Report a stall of the work that `key` names. See `StallReporter.check`."""
        self._reporters[key].check(self._run.now_s, progress, lambda: self._places(awaited), step_s)

    def _places(self, awaited: Collection[str]) -> Places:
        """Leave out the agents that are only waiting for the others, if those are known."""
        agents = {name: self._run.membership.find(name) for name in awaited}
        places = {name: self._place(agent) for name, agent in agents.items() if agent}
        return {name: place for name, place in places.items() if place} or places

    def _place(self, agent: AgentRecord) -> str:
        is_alive = agent.detector.liveness(self._run.now_s) is Liveness.ALIVE
        return agent.heartbeat.place if is_alive else SILENT

    def enforce_deadline(self, progress: object, step_s: float = 0.0) -> None:
        """End a stopped run, or dismiss the agents that got SIGTERM, if nothing gets further."""
        run = self._run
        membership = self._run.membership
        if run.is_abandoned and not membership.members:
            run.is_done = True
        if run.is_done or not (run.stop_reason or membership.leaving_names):
            self._deadline = StopDeadline()
            return
        gaps_s = [step_s, *(each.usual_gap_s for each in self._reporters.values())]
        is_busy = run.now_s < self._computing_s + STOP_TIMEOUT_S
        if not self._deadline.has_passed(
            run.now_s,
            (progress, run.last_saving_s, run.has_sent_sigterm),
            usual_gap_s=max(gaps_s),
            timeout_s=BUSY_STOP_TIMEOUT_S if is_busy else STOP_TIMEOUT_S,
        ):
            return
        places = self._places([*membership.members, *membership.suspects])
        run.outbox.log(events.RunWarning(text=self._deadline.explain(places)))
        if run.stop_reason:
            self._abandon()
            return
        for name in membership.leaving_names:
            run.outbox.send(name, messages.Dismissal())
            self._lose(name, messages.LeaveRequest.REASON, run.now_s)

    def _abandon(self) -> None:
        """End the run, after the SIGTERM handlers of its scripts have had their turn."""
        run = self._run
        run.is_abandoned = run.is_ending = True
        if run.send_sigterm():
            return
        stop = messages.Stop(reason=run.stop_reason, at_once=True)
        run.send_to_all(messages.Dismissal() if run.is_suspending else stop)
        if run.stop_reason == INTERRUPTED:
            run.is_done = True
        else:
            run.fail(run.stop_reason)
