"""Coordinates real ranks: starts them together, and starts all of them again if one is lost.

A new rank issues other collectives than one that has been training, so no rank can rejoin alone.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.admission import REVOKED
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.rank_messages import (
    HANDLER_S,
    SUSPENDED,
    RankOrder,
    RanksSaved,
    RankStatus,
)
from coterie.config.job import Job
from coterie.machine.processes.child_process import MAX_RESTARTS
from coterie.rounds.coordinator.failed_joins import stop_awaiting_failed
from coterie.rounds.coordinator.state.agents import ABSENCE_LIMIT_S, EVICT_AFTER_S, Liveness
from coterie.rounds.coordinator.state.base_run import BaseCoordinator
from coterie.rounds.coordinator.user_scripts import output_events
from coterie.rounds.coordinator.waits import Wait, WaitMonitor
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.log import events
from coterie.scripts.ranks.coordinator.attempts import (
    check_memory,
    sample_leak,
    settle_files,
    start_attempt,
)
from coterie.scripts.ranks.coordinator.connections import record_dials, settle_connections
from coterie.scripts.ranks.coordinator.failures import find_failure
from coterie.scripts.ranks.coordinator.run_state import Attempt, Dials, RanksRun
from coterie.scripts.ranks.coordinator.stalled_ranks import StalledRanks

REPEAT_S = 2.0  # between equal orders
SETTLE_S = 1.0  # The cause of a failure may be reported this much later than its consequences.
SILENCE_S = 10.0  # An agent is lost after this silence if ranks have failed, or are about to start.
REMOTE_SILENCE_S = 3.0  # It is shorter for a remote agent, which can return without a restart.
LEAVE_S = 20.0  # Schedulers usually allow 30 s between SIGTERM and SIGKILL.
HANDLER_NOTE = (
    "The script's own handler receives SIGTERM. The script is stopped if it still trains after "
    f"{HANDLER_S:.0f} s."
)
UNSAVED_NOTE = (
    "Coterie cannot restore this script's state. With --resume, the script starts again, and "
    "continues only if it loads its own checkpoint."
)
LOST_AT_END_ERROR = (
    "{names} was lost after rank 0 had finished the script, but before its own ranks had. The "
    "weights are saved, but a restart would not repeat what those ranks save at their end. If they "
    "save files, copy those from that machine, and end the script with a barrier."
)
NO_STEP_NOTE = (
    "The script took no new step after its last start. If it has loaded its own checkpoint, use "
    "its own files, because the weights in the run folder may be older."
)
SCRIPT_ENDED = "the script ended"


class RanksCoordinator(BaseCoordinator[RanksRun]):
    """Coordinates one run. With `past_events`, it takes over the ranks of a killed coordinator."""

    def __init__(
        self,
        job: Job,
        num_agents: int,
        resume: ResumeState | None = None,
        past_events: Iterable[Mapping[str, Any]] = (),
    ) -> None:
        self.run = run = RanksRun(job, num_agents, resume)
        self._waits = WaitMonitor(run.membership, run.outbox)
        self._stalled = StalledRanks(run)
        self._sent: dict[str, tuple[RankOrder, float]] = {}
        self._leave_by_s: dict[str, float] = {}
        self._cause = ""  # of the end of the previous attempt
        self._idle_since_s = 0.0
        self._most_steps = self._num_fruitless = 0
        self._origin = ""  # the script's own checkpoint from which the last failed attempt began
        for event in past_events:
            if event["kind"] == "ranks":
                run.attempt = Attempt(event["attempt"], event["ranks"])
                run.num_attempts, run.home = event["attempt"], run.attempt.agent_of(0)
                run.has_begun = True
            elif event["kind"] == "progress":
                run.elapsed_before_s = event["elapsed_s"]

    def start(self, now_s: float) -> None:
        """Start the clock."""
        run = self.run
        run.now_s = run.started_s = self._idle_since_s = now_s
        run.training_began_s = now_s - run.elapsed_before_s
        self._await_agents()

    def receive(self, name: str, message: Any, now_s: float) -> None:
        """Handle a message from an agent."""
        run = self.run
        run.now_s = now_s
        if isinstance(message, messages.Hello):
            self._handle_hello(message)
        elif name in run.membership.members:
            run.membership.members[name].detector.record(now_s)
            try:
                self._handle_message(name, message)
            except BadMessage as error:
                self.reject(name, str(error), now_s)

    def handle_loss(self, name: str, reason: str, now_s: float) -> None:
        run = self.run
        attempt = self.run.attempt
        run.now_s = now_s
        for known in (run.statuses, self._sent, self._leave_by_s):
            known.pop(name, None)
        if run.membership.members.pop(name, None) and not run.is_done:
            run.outbox.log(events.Agent(member=name, state="lost", reason=reason))
        if attempt is None:
            return
        ranks = set(attempt.ranks.get(name, ()))
        if reason != REVOKED:  # A machine has the attempt's keys even after its ranks have ended.
            ranks -= attempt.exits.keys()
        if reason == messages.LeaveRequest.REASON:
            attempt.dismissed_agents.add(name)
        if ranks and name not in attempt.lost_agents:
            attempt.lost_agents.append(name)

    def tick(self, now_s: float) -> None:
        """Check for failures, and do whatever else is due."""
        run = self.run
        run.now_s = now_s
        if run.has_begun and run.job.agents.in_pool:
            run.trained.follow(run.elapsed_s, self._is_waiting_for_agents())
        if not run.num_attempts:
            stop_awaiting_failed(run)
        for name in {*run.membership.members, *(run.attempt.ranks if run.attempt else ())}:
            silence_s = now_s - max(run.started_s, run.membership.last_sign_s(name))
            if silence_s > self._silence_limit_s(name):
                run.outbox.evicted += {name} & run.membership.members.keys()
                self.handle_loss(name, f"silent for {silence_s:.1f} s", now_s)
        for name, deadline_s in [*self._leave_by_s.items()]:
            if now_s >= deadline_s and not self._should_stop:
                run.outbox.send(name, messages.Dismissal())
                self.handle_loss(name, messages.LeaveRequest.REASON, now_s)
        self._advance()

    def summary(self) -> events.Summary:
        return self.run.summary()

    def _is_waiting_for_agents(self) -> bool:
        attempt = self.run.attempt
        return attempt is None or attempt.first_step_s is None or bool(attempt.lost_agents)

    def _silence_limit_s(self, name: str) -> float:
        """Return the silence after which an agent is lost. Running ranks may survive an outage."""
        run = self.run
        if run.attempt is not None and run.attempt.failed_at_s is None:
            return EVICT_AFTER_S
        agent = run.membership.members.get(name)
        if agent is None or name not in run.statuses or not run.is_remote(name):
            return SILENCE_S
        return min(SILENCE_S, max(REMOTE_SILENCE_S, agent.detector.patience_s))

    # -- messages ---------------------------------------------------------------------------------

    def _handle_hello(self, hello: messages.Hello) -> None:
        run = self.run
        run.admit(hello, "ready")  # It builds no task, because only its ranks run the script.
        if run.attempt and run.attempt.orders and hello.name not in run.attempt.ranks:
            text = f"{hello.name} stands by. It can get ranks after a failure or a resume."
            run.say_once(events.ScriptMode(text=text))

    def _handle_message(self, name: str, message: Any) -> None:
        run = self.run
        attempt = self.run.attempt
        match message:
            case messages.Heartbeat():
                if run.membership.members[name].follow(message) and name not in run.statuses:
                    run.outbox.send(name, run.make_welcome(name))  # It may have been lost.
            case messages.HostReachability():
                record_dials(run, name, message)
            case RankStatus():
                self._handle_status(name, message)
            case messages.StateChunk() | FileOffer() if attempt and name == run.home:
                if message.ticket == attempt.number:
                    run.add_file(attempt, message)
            case RanksSaved() if attempt and (name, message.attempt) == (run.home, attempt.number):
                run.add_snapshot(attempt, message)
                if not self._ends_on_request:
                    self._leave_by_s = dict.fromkeys(self._leave_by_s, run.now_s)
            case messages.ScriptOutput():
                for event in output_events(name, message):
                    run.outbox.log(event)
            case messages.Scores() if name == run.home:
                run.outbox.log(events.Scores(member=name, metrics=message.metrics))
            case messages.DataWarning():
                run.say_once(events.RunWarning(text=message.text))
                if run.is_resumed or run.num_attempts > 1:  # It may qualify the restored state.
                    run.notes.append(message.text)
            case messages.LeaveRequest() if name not in self._leave_by_s:
                is_needed = attempt and attempt.first_step_s is not None and name in attempt.ranks
                can_save = bool(is_needed) and not run.progress.why_not_restorable
                run.is_save_requested |= can_save
                if attempt and is_needed and self._ends_on_request:
                    attempt.leaving_agents.add(name)
                    can_save = True
                self._leave_by_s[name] = run.now_s + LEAVE_S * can_save
            case messages.JobRefused() | messages.CodeRaised() if not run.is_remote(name):
                run.fail(f"{name}: {message.reason}")
            case messages.Goodbye() | messages.JobRefused() | messages.CodeRaised():
                self.handle_loss(name, message.reason or "it left", run.now_s)

    def _handle_status(self, name: str, status: RankStatus) -> None:
        run = self.run
        attempt = self.run.attempt
        device = self.run.device_type(name)
        earlier = run.statuses.get(name, status)
        run.statuses[name] = status
        run.rank_bytes[device] = max(run.rank_bytes.get(device, 0), status.rank_bytes)
        if attempt is None or name not in attempt.ranks:
            return
        if status.store_endpoint != earlier.store_endpoint and name not in attempt.lost_agents:
            attempt.lost_agents.append(name)  # Its ranks listen on an address that is gone.
        if status.attempt != attempt.number:
            if not attempt.orders and name not in attempt.lost_agents:
                attempt.lost_agents.append(name)  # Its ranks ended with the earlier coordinator.
            return
        attempt.exits |= {r: end for r, end in status.exits.items() if r in attempt.ranks[name]}
        if name == run.home:
            attempt.stop_reason = status.stop_reason
            run.say_once(events.ScriptMode(text=status.backend))
            if status.progress is not None:
                run.record_progress(attempt, status.progress)

    # -- attempts ---------------------------------------------------------------------------------

    @property
    def _should_stop(self) -> bool:
        return bool(self.run.stop_reason or self.run.reached_limit())

    @property
    def _ends_on_request(self) -> bool:
        """Whether the ranks end by themselves after an order to terminate."""
        return self.run.progress.has_handler or self.run.job.is_queued_script

    def _advance(self) -> None:
        run = self.run
        if not run.is_done and run.attempt is not None:
            self._follow(run.attempt)
            self._waits.report(run.now_s)
        elif not run.is_done:
            self._start_if_ready()
        if not run.is_done:
            self._send_orders()

    def _await_agents(self) -> None:
        run = self.run
        reason = "agents to run the ranks" if run.num_attempts else f"{run.num_agents} agents"
        self._waits.begin(Wait(lambda: run.attempt is not None, reason), run.now_s)

    def _await_ranks(self) -> None:
        """Report the wait for running ranks only if one of their agents is silent."""
        run = self.run
        names = [*run.attempt.ranks] if run.attempt else []
        self._waits.begin(Wait(lambda: False, "the ranks", lambda: names, math.inf), run.now_s)

    def _start_if_ready(self) -> None:
        run = self.run
        members = self.run.membership.members
        if self._should_stop:
            self._end(run.reached_limit())
            return
        starting = {*(run.own_agents or ()), *members} - run.statuses.keys()
        if not run.num_attempts:  # These may still run the script that has asked for ranks.
            starting.update(run.membership.loading_names)
        silence_s = run.now_s - max(self._idle_since_s, run.membership.last_sign_s(*starting))
        if run.num_attempts:
            is_ready = bool(run.statuses) and (not starting or silence_s > SILENCE_S)
        else:
            is_ready = len(run.statuses) >= run.num_agents and not any(map(run.is_local, starting))
        states = {members[name].detector.liveness(run.now_s) for name in run.statuses}
        timeout_s = run.job.agents.patience_s
        if (
            run.num_attempts and run.job.agents.remote
        ):  # This machine may be the one that is offline.
            timeout_s = max(timeout_s, ABSENCE_LIMIT_S)
        if is_ready and states == {Liveness.ALIVE}:
            if problem := sample_leak(run):
                run.fail(problem)
            elif settle_connections(run) and settle_files(run):
                start_attempt(run, self._cause)
                self._await_ranks()
                self._stalled = StalledRanks(run)
        elif not is_ready and silence_s > timeout_s:
            run.fail(
                f"Only {len(run.statuses)} of {run.num_agents} agents joined within {timeout_s:g} "
                f"s. {run.job.remedy_for_missing_agents}"
            )
        else:
            self._waits.report(run.now_s)

    def _follow(self, attempt: Attempt) -> None:
        run = self.run
        attempt.num_save_requests += run.is_save_requested
        run.is_save_requested = False
        is_running = len(attempt.exits) < run.job.num_ranks
        self._follow_termination(attempt, is_running)
        is_stopped = attempt.stop_reason and (attempt.stop_reason != SUSPENDED or run.stop_reason)
        if is_stopped and 0 in attempt.exits and not attempt.exits[0].code:
            self._end(run.reached_limit() or attempt.stop_reason)
        elif run.stop_reason and is_running and self._stalled.give_up(attempt):
            self._end("")
        elif self._should_terminate(attempt) and is_running and not attempt.lost_agents:
            pass  # One rank may have ended while the others still write their shards.
        elif attempt.lost_agents or any(end.code for end in attempt.exits.values()):
            failed_s = attempt.failed_at_s = attempt.failed_at_s or run.now_s
            members = run.membership.members
            heard_s = [members[n].detector.last_heard_s for n in attempt.ranks if n in members]
            is_settling = any(status.is_settling for status in run.statuses.values())
            if min(heard_s, default=run.now_s) >= failed_s + SETTLE_S and not is_settling:
                self._handle_failure(attempt)
        elif not is_running:
            run.has_begun = True
            # A script's handler may have ended it early. A queued script has none.
            has_had_sigterm = self._should_terminate(attempt) and not run.job.is_queued_script
            run.has_script_finished = not has_had_sigterm
            if attempt.first_step_s is None and (run.is_resumed or run.num_attempts > 1):
                run.notes.append(NO_STEP_NOTE)
            self._end(SCRIPT_ENDED)
        elif self._should_stop:
            if attempt.first_step_s is None and attempt.orders:
                self._end(run.reached_limit())
        elif not attempt.exits and run.statuses and (cause := check_memory(run, attempt)):
            self._abandon(cause)
        else:
            self._stalled.report(attempt)

    def _should_terminate(self, attempt: Attempt) -> bool:
        can_end = attempt.first_step_s is not None and self._ends_on_request
        return can_end and bool(self.run.stop_reason or attempt.leaving_agents)

    def _follow_termination(self, attempt: Attempt, is_running: bool) -> None:
        run = self.run
        if run.job.is_queued_script:
            if attempt.stop_reason != SUSPENDED:
                return
            if not (is_running or run.stop_reason or attempt.leaving_agents):
                attempt.leaving_agents.add(run.home)  # Its request has not arrived.
        elif self._should_terminate(attempt):
            run.say_once(events.ScriptMode(text=HANDLER_NOTE))
        if attempt.leaving_agents and not (is_running or run.stop_reason):
            # The script has ended because of SIGTERM, whatever its exit code says.
            for name in attempt.leaving_agents & self._leave_by_s.keys():
                self._leave_by_s[name] = run.now_s
            attempt.lost_agents += sorted(attempt.leaving_agents - {*attempt.lost_agents})

    def _handle_failure(self, attempt: Attempt) -> None:
        run = self.run
        failure = find_failure(self.run, attempt)
        has_advanced = run.progress.num_steps > self._most_steps
        if attempt.first_step_s is not None:  # A script that resumes by itself counts from 0.
            has_advanced |= run.progress.origin not in ("", self._origin)
            self._origin = run.progress.origin
        self._most_steps = max(self._most_steps, run.progress.num_steps)
        lost = [name for name in attempt.lost_agents if name not in attempt.dismissed_agents]
        if attempt.lost_agents and not lost:  # Agents may leave in order any number of times.
            self._num_fruitless *= not has_advanced
        elif not failure.is_from_own_checkpoint:
            self._num_fruitless = 1 if has_advanced else self._num_fruitless + 1
        if run.stop_reason:
            if not (self._should_terminate(attempt) and failure.is_consequence):
                run.outbox.log(events.RunWarning(text=failure.cause))
            self._end("")
        elif not failure.may_retry or self._should_stop:
            if failure.is_mismatch:
                stop = messages.Stop(reason=failure.cause, at_once=True, is_mismatch=True)
                run.outbox.send(failure.unfit_agent, stop)
            run.fail(f"{failure.cause} {failure.remedy}".strip())
        elif attempt.lost_agents and attempt.has_saved_end and not attempt.stop_reason:
            run.fail(LOST_AT_END_ERROR.format(names=", ".join(attempt.lost_agents)))
        elif self._num_fruitless > MAX_RESTARTS:
            repeats = f"The ranks have failed {self._num_fruitless} times without getting further."
            run.fail(f"{failure.cause} {repeats} {failure.remedy}".strip())
        else:
            run.num_failures += not (failure.is_from_skipping or failure.is_from_own_checkpoint)
            if failure.is_from_own_checkpoint:
                run.restore_from = "coterie"
            run.may_skip &= not failure.is_from_skipping
            self._abandon(failure.cause)
            for name in filter(run.is_remote, lost):
                run.membership.count_failure(name, run.now_s, "it was lost")
            run.dials = Dials(is_due=failure.is_from_network)
            if failure.full_agent:
                run.max_ranks[failure.full_agent] = len(attempt.ranks[failure.full_agent]) - 1
            if failure.unfit_agent:
                reason = f"{failure.cause} {failure.remedy}".strip()
                run.expel(failure.unfit_agent, reason, failure.is_mismatch)
                self.handle_loss(failure.unfit_agent, reason, run.now_s)

    def _abandon(self, cause: str) -> None:
        self.run.attempt = None
        self._cause = cause
        self._idle_since_s = self.run.now_s
        self._await_agents()

    def _send_orders(self) -> None:
        run = self.run
        attempt = self.run.attempt
        for name in run.statuses:
            order = RankOrder(attempt=0)
            if attempt is not None and name in attempt.ranks and name not in attempt.lost_agents:
                order = attempt.orders.get(name) or RankOrder(attempt=attempt.number)
                requests = {
                    "num_save_requests": attempt.num_save_requests,
                    "should_terminate": self._should_terminate(attempt) or run.is_terminated,
                    "should_stop": self._should_stop,
                }
                order = order.model_copy(update=requests)
            last, sent_s = self._sent.get(name, (None, 0.0))
            if order != last or run.now_s > sent_s + REPEAT_S:
                self._sent[name] = order, run.now_s
                run.outbox.send(name, order)

    def _end(self, reason: str) -> None:
        run = self.run
        run.end_reason = reason
        run.is_ending = True
        run.is_done = True
        if run.stop_reason and run.has_begun and run.snapshot is None:
            run.notes.append(UNSAVED_NOTE)
        run.send_to_all(messages.Stop(reason=run.stop_reason or reason))
