"""Coordinates the agents that train one model.

Real and simulated runs drive a `Coordinator` in the same way. They pass it messages, failures and
the time, and carry out what it puts into the run's outbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import HEARTBEAT_S, SERVER, Membership, Scores
from coterie.config.job import Job
from coterie.errors import CoterieError
from coterie.planner.cost.throughput import Throughput
from coterie.rounds.coordinator.decisions.guesses import check_guesses, request_profiles
from coterie.rounds.coordinator.decisions.simulators import end_rollouts_if_due
from coterie.rounds.coordinator.failed_joins import stop_awaiting_failed
from coterie.rounds.coordinator.failure_watch import FailureWatch
from coterie.rounds.coordinator.group.divergence import restore_divergence
from coterie.rounds.coordinator.group.fill_queues import fill_queues
from coterie.rounds.coordinator.group.receive_files import advance_uploads
from coterie.rounds.coordinator.group.regroup import replace_server
from coterie.rounds.coordinator.group.schedule import expected_round_s
from coterie.rounds.coordinator.group.survey_links import advance_survey
from coterie.rounds.coordinator.lifecycle import run_lifecycle
from coterie.rounds.coordinator.main_process import summary_notes
from coterie.rounds.coordinator.message_handlers import handle_message
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.stalled_agents import StalledAgents
from coterie.rounds.coordinator.state.agents import MIN_MISSED_HEARTBEATS, PROBED_FIELDS, Liveness
from coterie.rounds.coordinator.state.base_run import BaseCoordinator
from coterie.rounds.coordinator.state.membership import ServerState
from coterie.rounds.coordinator.state.planning import SYNC_COST_PRIOR
from coterie.rounds.coordinator.state.progress import MainRole
from coterie.rounds.coordinator.state.run_report import (
    decision_from_event,
    progress_report,
    summary,
)
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.rounds.coordinator.user_scripts import restore_division
from coterie.rounds.coordinator.waits import WaitMonitor
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.limits import PROGRESS_INTERVAL_S
from coterie.runs.log import events
from coterie.types import Layout
from coterie.world import Device, Link

ONCE_PER_AGENT = (messages.TaskReady, messages.JobRefused)
ADVANCE_SURVEY = (messages.StepProfile, messages.HostReachability, messages.LinkMeasurements)
REMINDER_INTERVAL_S = 60.0
# Work that looks at every agent is done at a fixed rate, and not for each message of each agent.
BATCH_S = 0.02  # for which a large run collects messages before it acts on them
MIN_TICK_S = 0.04
MIN_LARGE_TICK_S = 0.25


class Coordinator(BaseCoordinator[Run]):
    """Coordinates one run. `past_events` restore the state of a coordinator that was killed.

    >>> from coterie.config.job import CallableRef, TaskSpec
    >>> part = CallableRef(call="m:part")
    >>> task = TaskSpec(model=part, train=part, test=part)
    >>> job = Job(name="x", task=task, optimizer=CallableRef(call="torch.optim:SGD"), batch=8,
    ...           until={"epochs": 1.0})
    >>> coordinator = Coordinator(job, num_agents=2)
    >>> coordinator.start(now_s=0.0)
    >>> coordinator.tick(now_s=61.0)
    >>> coordinator.run.is_done, "60 s" in coordinator.run.failure
    (True, True)
    """

    def __init__(
        self,
        job: Job,
        num_agents: int,
        resume: ResumeState | None = None,
        past_events: Iterable[Mapping[str, Any]] = (),
    ) -> None:
        self.run = Run(job, num_agents, make_rounds, resume)
        restore_run(self.run, past_events)
        self._last_progress_s = self._last_reminder_s = 0.0
        self._watch = FailureWatch(self.run, self.handle_loss)
        self._lifecycle = run_lifecycle(self.run)
        self._waits = WaitMonitor(self.run.membership, self.run.outbox)
        self.stalled = StalledAgents(self.run, self.handle_loss)
        self._num_samples = 0  # at the last tick
        self.batch_due_s: float | None = None  # when to call `end_batch` or `tick`

    def restore_agreements(self, past_events: Iterable[Mapping[str, Any]]) -> None:
        agreed = [event for event in past_events if event["kind"] == "agreed"]
        restore_division(self.run, agreed)
        restore_divergence(self.run, agreed)

    def start(self, now_s: float) -> None:
        """Start the clock."""
        self.run.now_s = self.run.started_s = self.run.membership.last_tick_s = now_s
        self.run.membership.server.awaited_since_s = now_s
        self._advance()

    def receive(self, name: str, message: Any, now_s: float) -> None:
        """Handle a message from an agent or the server."""
        run = self.run
        membership = self.run.membership
        run.now_s = now_s
        self.stalled.record(name, message)
        if isinstance(message, messages.Goodbye) and not run.is_ending:
            if run.has_sent_sigterm:
                run.progress.finished_guests.add(name)
            self.handle_loss(name, message.reason or "it left", now_s)
        elif isinstance(message, messages.Goodbye):
            membership.members.pop(name, None)
            run.results.uploads.remove_agent(name)
            membership.suspects.pop(name, None)
        elif isinstance(message, messages.LeaveRequest):
            self._handle_leave_request(name)
        elif isinstance(message, messages.Hello | messages.Reconnected):
            membership.suspects.pop(name, None)  # it has restarted
            self._handle_message(name, message)
        elif name in membership.suspects and not self._watch.try_readmit(name, message):
            pass  # it is alive, and still stuck
        elif name in membership.members or name == SERVER:
            if name in membership.members:
                self._watch.record_message(name)
            else:
                membership.server.detector.record(now_s)
            self._handle_message(name, message)
        if membership.is_large:
            self.batch_due_s = self.batch_due_s or now_s + BATCH_S
            return
        request_profiles(run)
        if isinstance(message, ADVANCE_SURVEY):
            advance_survey(run)
        self._advance()

    def end_batch(self, now_s: float) -> None:
        """Act on the messages that a large run has collected, if there are any."""
        self.run.now_s = now_s
        if self.batch_due_s is not None:
            self.batch_due_s = None
            request_profiles(self.run)
            advance_survey(self.run)
            advance_uploads(self.run)
            self._advance()

    def handle_loss(self, name: str, reason: str, now_s: float) -> None:
        run = self.run
        self.end_batch(now_s)
        if name == SERVER and not run.is_ending:
            self._handle_server_loss(reason)
        run.lose_agent(name, reason)
        self._advance()

    def stop(self, reason: str) -> None:
        super().stop(reason)
        self.run.rounds.stop()

    def tick(self, now_s: float) -> None:
        """Check for failures, log progress, and do whatever else is due."""
        run = self.run
        membership = self.run.membership
        run.now_s, since_last_tick_s = now_s, now_s - membership.last_tick_s
        min_tick_s = MIN_LARGE_TICK_S if membership.is_large else MIN_TICK_S
        is_early = 0 < since_last_tick_s < min_tick_s
        if not is_early or now_s >= (self.batch_due_s or 0.0):
            self.end_batch(now_s)
        if is_early:
            return
        if run.has_begun:
            membership.count_work_time(now_s)
        else:
            stop_awaiting_failed(run)
        if run.has_begun and run.job.agents.in_pool:
            run.trained.follow(run.elapsed_s, self._is_waiting_for_agents())
        membership.last_tick_s = now_s
        self._watch.check_agents()
        # A longer gap means that this process was paused.
        if since_last_tick_s < MIN_MISSED_HEARTBEATS * HEARTBEAT_S:
            self._check_server()
        self._watch.check_group(self._waits.group_work_s(now_s))
        end_rollouts_if_due(run)
        check_guesses(run)
        request_profiles(run)
        run.rounds.tick()
        advance_survey(run)
        if run.has_begun and now_s > self._last_progress_s + PROGRESS_INTERVAL_S:
            self._last_progress_s = now_s
            run.outbox.log(progress_report(run))
        self._remind_of_scripts()
        advance_uploads(run)
        fill_queues(run)
        self._advance()
        if not run.is_done:
            self._check_progress()

    def summary(self) -> events.Summary:
        results = summary(self.run)
        results.notes = summary_notes(self.run) or events.OPTIONAL
        return results

    def _is_waiting_for_agents(self) -> bool:
        run = self.run
        membership = run.membership
        names = membership.members.keys() & membership.group.members
        is_silent = any(membership.liveness(n, run.now_s) is not Liveness.ALIVE for n in names)
        return is_silent or membership.is_aborted or bool(run.planning.waiting_reason)

    def _check_progress(self) -> None:
        run = self.run
        num_samples = run.progress.ledger.num_samples + run.progress.queues.num_trained
        if num_samples != self._num_samples:
            self._num_samples = num_samples
            self._waits.record_progress(run.now_s)
        self._waits.report(run.now_s)
        if run.has_begun and not run.is_ending:
            self.stalled.report("", num_samples, self._waits.awaited(), expected_round_s(run))
        self.stalled.enforce_deadline(num_samples, expected_round_s(run))

    # -- failures ---------------------------------------------------------------------------------

    def _handle_message(self, name: str, message: Any) -> None:
        """Handle a message. Reject the sender if it is invalid or a remote agent fails."""
        run = self.run
        agent = run.membership.members.get(name)
        try:
            if agent and agent.ready and isinstance(message, ONCE_PER_AGENT):
                raise BadMessage(
                    f"The agent reported a second time that it built the task: {message!r:.80}"
                )
            handle_message(run, name, message)
        except CoterieError as error:
            is_only_one = run.has_begun and run.membership.members.keys() <= {name}
            is_needed = is_only_one or (run.is_ending and name == run.progress.main_role.agent)
            is_needed |= run.is_model_lost  # The scripts restart at this agent's request.
            if isinstance(error, BadMessage) or (run.is_remote(name) and not is_needed):
                self.reject(name, str(error), run.now_s)
            else:
                run.fail(str(error))

    def _handle_leave_request(self, name: str) -> None:
        """Dismiss an agent now, or mark it to leave once its state is saved."""
        run = self.run
        member = self.run.membership.members.get(name)
        if member is not None and (run.is_ending or (run.has_begun and run.has_work(name))):
            member.is_leaving = True
        else:
            run.dismiss(name)

    def _handle_server_loss(self, reason: str) -> None:
        """Make the agents wait for a new server. They keep their parameters."""
        run = self.run
        server = self.run.membership.server
        server.await_another(run.now_s)
        run.outbox.log(events.Server(state="lost", reason=reason))
        if server.is_used:
            run.membership.abort("the server was lost")

    def _check_server(self) -> None:
        """Replace a server that has been silent for longer than a new one takes to start."""
        run = self.run
        server = self.run.membership.server
        if server.hello is None or not server.is_used or not run.has_begun or run.is_ending:
            return
        silence_s = server.detector.silence_s(run.now_s)
        if (
            server.detector.liveness(run.now_s) is not Liveness.ALIVE
            and silence_s > server.startup_s
        ):
            replace_server(run, f"silent for {silence_s:.1f} s")

    def _remind_of_scripts(self) -> None:
        """Log once a minute that the run is only waiting for a script to end."""
        run = self.run
        if run.job.script is None or not (run.progress.script_end_reason or run.is_ending):
            self._last_reminder_s = run.now_s
        elif run.now_s > self._last_reminder_s + REMINDER_INTERVAL_S:
            self._last_reminder_s = run.now_s
            text = (
                "Waiting for a script that is still evaluating or saving. Press Ctrl-C again to "
                "end it."
            )
            run.outbox.log(events.RunWarning(text=text))

    # -- the lifecycle ----------------------------------------------------------------------------

    def _advance(self) -> None:
        """Continue the lifecycle until it has to wait."""
        if self.run.is_abandoned:
            return
        while not self.run.is_done and self._waits.is_over(self.run.now_s):
            try:
                self._waits.begin(next(self._lifecycle), self.run.now_s)
            except StopIteration:
                self._waits.end(self.run.now_s)
                self.run.is_done = True
            except CoterieError as error:
                self.run.fail(str(error))


Event = Mapping[str, Any]


def restore_run(run: Run, events: Iterable[Event]) -> None:
    """Replay the events since the run last started. Its agents reconnect afterwards.

    Little is lost, because agents report their last committed rounds again and measurements since
    the last decision are repeated. `events` is iterated twice.
    """
    run_start = max((at for at, event in enumerate(events) if event["kind"] == "run"), default=0)
    absent: dict[str, str] = {}  # the last states of agents that have gone and not returned
    for event in islice(events, run_start, None):
        if event["kind"] == "agent":
            _restore_agent(run, event, absent)
        else:
            _apply_event(run, event)
    run.progress.ledger.finish_learned_epochs()
    survey = run.membership.survey
    measured = run.measurements.links.keys() - survey.assumed
    survey.guessed = set().union(*survey.assumed).difference(*measured)
    run.membership.is_reconnecting = run.measurements.is_probing = run.has_begun
    if run.has_begun and run.planning.requested_strategy is None:
        run.membership.has_equal_optimizers = False  # a trial may have used local steps


def _apply_event(run: Run, event: Event) -> None:
    membership = run.membership
    progress = run.progress
    results = run.results
    match event["kind"]:
        case "books":
            progress.ledger = SampleLedger.from_event(event)
        case "block" | "committed" | "epoch":
            progress.ledger.replay(event)
            progress.issued_strategy = event.get("strategy", progress.issued_strategy)
            progress.epoch_loss = event.get("loss", progress.epoch_loss)
        case "term":
            membership.group = Membership(version=event["number"], members=tuple(event["members"]))
            membership.server.is_used = event.get("by_star", membership.server.is_used)
            progress.main_agent = event["members"][0]
        case "reach":
            for host in event["silent"]:
                pair = event["origin"], host
                membership.dial_results |= dict.fromkeys((pair, pair[::-1]), False)
        case "scores":
            fields = ("round", "metrics", "seconds")
            results.scores = Scores(**{key: event[key] for key in fields})
            results.evaluator = event.get("member", "")
        case "takeover":
            results.scores = None  # they belong to a later state, which is lost
        case "checkpoint":
            results.last_saved_round = event.get("round", 0)
            results.last_save_pause_s = event.get("pause_s", 0.0)
        case "progress":
            run.elapsed_before_s = event["elapsed_s"]
            membership.at_work_s = dict(event.get("at_work_s", {}))
        case "agreed":
            progress.shared_values[event["key"]] = event["value"]
        case "pause":
            progress.recovery_pauses.append({event["member"]: event["seconds"]})
        case "server":
            _restore_server(membership.server, event)
        case _:
            _apply_plan_event(run, event)


def _apply_plan_event(run: Run, event: Event) -> None:
    measurements = run.measurements
    match event["kind"]:
        case "layout":
            shapes = tuple(tuple(shape) for shape in event["shapes"])
            run.layout = Layout(tuple(event["names"]), shapes)
            sources = event.get("sources", ())
            run.task_sources = tuple((tuple(tasks), size) for tasks, size in sources)
        case "main_process" if event.get("reason"):
            role = run.progress.main_role = MainRole(event["member"], event["home"])
            role.return_step = event["return_step"] or role.return_step
        case "main_process":
            run.progress.main_role = MainRole()
        case "owners":
            run.planning.task_owners = dict(event["tasks"])
        case "decision":
            _restore_decision(run, event)
        case "measured":
            name = event["member"]
            figures = {key: event[key] for key in PROBED_FIELDS}
            device = Device(name, **figures, is_assumed=event.get("assumed", False))
            run.membership.known_devices[name] = device
            measurements.solo_throughput[name] = Throughput(round(event["solo_per_s"]), 1, 1.0)
        case "link":
            link = Link(event["a"], event["b"], event["latency_s"], event["bytes_per_s"])
            run.set_link(link, event.get("assumed", False))
        case "trial":
            measurements.total_trial_s = event["seconds"]


def _restore_decision(run: Run, event: Event) -> None:
    decision = decision_from_event(event)
    # A user's script sets the batch.
    run.job = run.job.model_copy(update={"batch": decision.world.batch})
    run.planning.decisions.append(decision)
    run.planning.plan = decision.chosen
    measurements = run.measurements
    measurements.sync_cost = replace(SYNC_COST_PRIOR, intercept=decision.world.meeting_s)
    measurements.model_layers = decision.world.chain
    measurements.efficiency.restore(decision.world.learned)
    devices = decision.world.with_kept_samples.devices
    run.membership.known_devices |= {each.name: each for each in devices}


def _restore_server(server: ServerState, event: Event) -> None:
    if event["state"] == "joined":
        server.pid, server.startup_s = event["pid"], event.get("seconds", 0.0)
    elif event["state"] == "suspected":
        server.fenced_pids.add(server.pid)


def _restore_agent(run: Run, event: Event, absent: dict[str, str]) -> None:
    """Replay an `agent` event. A loss counts once, and if the agent had work or was suspected."""
    membership = run.membership
    name = event["member"]
    state = event["state"]
    membership.last_pids[name] = event.get("pid", membership.last_pids.get(name, 0))
    membership.num_suspected += state == "suspected"
    membership.num_rejoined += state == "rejoined"
    membership.num_lost += state == "lost" and absent.get(name) == "suspected"
    if state == "lost" and name not in absent:
        had_work = run.has_work(name)
        membership.num_lost += had_work
        membership.failure_counts[name] += had_work
    membership.failure_counts[name] += state == "suspected"
    if state in ("lost", "suspected") or (state == "set aside" and run.has_work(name)):
        membership.missing.add(name)
        absent[name] = state
    elif state == "rejoined":
        membership.missing.discard(name)
    elif state in ("joined", "returned"):
        absent.pop(name, None)
