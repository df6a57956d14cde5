"""Coordinates agents that train separate tasks: which agent trains which task, and until when.

The agents do not synchronise. Each trains its assigned tasks and sends their states every 2 s. If
an agent fails, its tasks continue from these states on other agents. If the coordinator fails, the
agents continue and report to the next one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import (
    SERVER,
    AffinityReport,
    LearnerFailed,
    LearnerProgress,
    LearnerReleased,
    StateSent,
    TaskCapabilities,
    TransferOutcome,
    UpdateStoreLost,
)
from coterie.config.job import Job
from coterie.rounds.coordinator.admission import IdentityQueries
from coterie.rounds.coordinator.stalled_agents import StalledAgents
from coterie.rounds.coordinator.state.agents import ABSENCE_LIMIT_S, AgentRecord, Liveness
from coterie.rounds.coordinator.state.base_run import BaseCoordinator
from coterie.rounds.coordinator.waits import Wait, WaitMonitor
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.limits import PROGRESS_INTERVAL_S
from coterie.runs.log import events
from coterie.separate.coordinator.placement import LearnerPlacement, record_affinity, update_groups
from coterie.separate.coordinator.run_state import LearnerState, SeparateRun, files_of

CHECKPOINT_INTERVAL_S = 2.0
GOODBYE_TIMEOUT_S = 10.0  # agents that are silent this long at the end are no longer awaited


class SeparateCoordinator(BaseCoordinator[SeparateRun]):
    """Coordinates one run. `past_events` restore the state of a killed coordinator.

    >>> from coterie.config.task_specs import SeparateSpec, SeparateTask
    >>> greek = SeparateTask(model="m:net", train="m:train", test="m:test")
    >>> job = Job(name="x", task=SeparateSpec(tasks={"greek": greek}), optimizer="torch.optim:SGD",
    ...           batch=8, until={"steps": 9})
    >>> coordinator = SeparateCoordinator(job, num_agents=2)
    >>> coordinator.start(now_s=0.0)
    >>> coordinator.tick(now_s=61.0)
    >>> coordinator.run.failure[:43]
    'None of the 2 agents was ready within 60 s.'
    """

    def __init__(
        self,
        job: Job,
        num_agents: int,
        resume: ResumeState | None = None,
        past_events: Iterable[Mapping[str, Any]] = (),
    ) -> None:
        self.run = SeparateRun(job, num_agents)
        self._is_restarted = bool(past_events)
        self._placement = LearnerPlacement(self.run, self._is_restarted)
        self._last_progress_s = self._ending_since_s = self._last_saved_s = 0.0
        self._has_unsaved_state = self._is_deserted = False
        self._waits = WaitMonitor(self.run.membership, self.run.outbox)
        self.stalled = StalledAgents(self.run, self.handle_loss)
        self._identity_queries = IdentityQueries()
        if resume is not None:
            for learner in self.run.learners.values():
                learner.files = files_of(learner.name, resume.files)
                learner.num_saved_steps = resume.meta["steps"].get(learner.name, 0)
            self.run.elapsed_before_s = float(resume.meta.get("elapsed_s", 0.0))
        for event in past_events:
            restore(self.run, event)

    def start(self, now_s: float) -> None:
        """Start the clock."""
        run = self.run
        run.now_s = run.started_s = run.training_began_s = now_s
        wait = Wait(
            lambda: run.has_begun,
            f"{run.num_agents} agent{'' if run.num_agents == 1 else 's'} to build the tasks",
            lambda: run.late_agents,
        )
        self._waits.begin(wait, now_s)

    def receive(self, name: str, message: Any, now_s: float) -> None:
        """Handle a message from an agent or the server."""
        run = self.run
        run.now_s = now_s
        if name in run.membership.members:
            run.membership.members[name].detector.record(now_s)
        elif name != SERVER and not isinstance(message, messages.Hello | messages.Goodbye):
            if self._identity_queries.is_due(name, now_s):  # it was given up, but is alive
                run.outbox.send(name, messages.WhoAreYou())
            return
        self.stalled.record(name, message)
        is_routine = self._is_routine(message)
        self._handle_message(name, message)
        if not is_routine:
            self._advance()

    def _is_routine(self, message: Any) -> bool:
        """Return whether a message can affect neither the run's end nor the assignments."""
        run = self.run
        if isinstance(message, LearnerProgress) and (learner := run.learners.get(message.pupil)):
            is_last = replace(learner, last_report=message).has_reached_limit(run.limits)
            was_last = learner.has_reached_limit(run.limits)
            return is_last == was_last and not (
                run.limits.has_goals
                and (message.is_evaluated or message.metrics != learner.metrics)
            )
        return isinstance(message, messages.StateChunk | FileOffer | TransferOutcome)

    def _handle_message(self, name: str, message: Any) -> None:
        run = self.run
        match message:
            case messages.Hello():
                self._handle_hello(message)
            case messages.Heartbeat() if name in run.membership.members:
                self._handle_heartbeat(name, message)
            case TaskCapabilities():
                self._handle_capabilities(name, message)
            case (
                LearnerProgress()
                | TransferOutcome()
                | UpdateStoreLost()
                | AffinityReport()
                | StateSent()
                | LearnerFailed()
            ):
                learner = run.learners.get(message.pupil)
                if learner is not None and learner.agent == name:
                    self._handle_learner_message(name, learner, message)
            case messages.StateChunk() | FileOffer():
                self._handle_file(name, message)
            case LearnerReleased():
                learner = run.learners.get(message.pupil)
                if learner is not None and learner.agent == name and learner.moving_to:
                    self._placement.finish_move(learner)
            case messages.JobRefused(reason=reason) | messages.RunFailed(reason=reason):
                self._remove_agent(name, reason)
            case messages.ScriptOutput():
                run.outbox.log(events.ScriptOutput(member=name, text=message.text))
            case messages.Rejection() | messages.DataWarning():
                run.outbox.log_problem(message)
            case messages.LeaveRequest():
                self._handle_leave_request(name)
            case messages.Goodbye(reason=reason):
                if name in run.membership.leaving_names:
                    reason = messages.LeaveRequest.REASON
                    self._last_saved_s = -math.inf  # its last states are saved without delay
                self._remove_agent(name, reason or "it left")

    def handle_loss(self, name: str, reason: str, now_s: float) -> None:
        run = self.run
        run.now_s = now_s
        if name == SERVER:
            run.membership.server.await_another(now_s)
            run.outbox.log(events.Server(state="lost", reason=reason))
        self._remove_agent(name, reason)
        run.membership.suspects.pop(name, None)
        self._advance()

    def tick(self, now_s: float) -> None:
        """Check for failures, log progress, and do whatever else is due."""
        run = self.run
        run.now_s = now_s
        for name, agent in [*run.membership.members.items(), *run.membership.suspects.items()]:
            self._check_agent(name, agent)
        if run.has_begun and run.job.agents.in_pool:
            run.trained.follow(run.elapsed_s, is_waiting=not run.capabilities)
        if run.has_begun and now_s - self._last_progress_s >= PROGRESS_INTERVAL_S:
            self._last_progress_s = now_s
            run.outbox.log(run.progress_report())
        if self._has_unsaved_state and now_s - self._last_saved_s >= CHECKPOINT_INTERVAL_S:
            self._has_unsaved_state = False
            self._last_saved_s = now_s
            run.add_checkpoint()
        if not run.is_grouped or run.model_report_s is not None:
            self._update_groups()
        self._placement.check()
        self._check_progress()
        self._advance()
        is_training = run.has_begun and not run.is_ending
        if run.is_done or (is_training and run.capabilities):
            self._waits.end(now_s)
            self._is_deserted = False
        else:
            if is_training:
                self._await_any_agent()
            self._waits.report(now_s)

    def summary(self) -> events.Summary:
        return self.run.summary()

    def _check_progress(self) -> None:
        """Watch each agent by itself, because the others train on while one is stuck."""
        run = self.run
        learners = self.run.learners.values()
        for name, agent in run.membership.members.items() if run.has_begun else ():
            num_steps = sum(each.num_steps for each in learners if each.agent == name)
            is_waiting = not agent.heartbeat.place
            self.stalled.report(name, (num_steps, is_waiting and run.now_s), [name])
        self.stalled.enforce_deadline(len(run.membership.members))
        if run.is_abandoned:
            run.add_checkpoint()

    def _await_any_agent(self) -> None:
        run = self.run
        if not self._is_deserted:
            self._is_deserted = True
            reason = "an agent to train the tasks"
            silent = [*run.membership.suspects]
            wait = Wait(lambda: False, reason, lambda: silent, timeout_s=ABSENCE_LIMIT_S)
            self._waits.begin(wait, run.now_s)
        elif self._waits.is_over(run.now_s) and not run.job.agents.in_pool:
            run.add_checkpoint()
            run.fail("No agent has been connected for an hour. Resume the run when one is back.")

    # -- agents -----------------------------------------------------------------------------------

    def _check_agent(self, name: str, agent: AgentRecord) -> None:
        """Continue without a silent agent, and evict it after a long silence."""
        run = self.run
        membership = self.run.membership
        liveness = membership.liveness(name, run.now_s)
        is_member = name in membership.members
        # An agent that still builds its tasks has no work to hand over, and may be silent for long.
        is_lost = liveness is Liveness.FAILED or (
            liveness is Liveness.SUSPECTED and name in run.capabilities
        )
        if is_member and is_lost and not run.is_ending:
            self._remove_agent(name, f"silent for {agent.detector.silence_s(run.now_s):.1f} s")
            membership.suspects[name] = agent
        if name in membership.suspects and liveness is Liveness.FAILED:
            del membership.suspects[name]
            run.outbox.evicted.append(name)

    def _handle_heartbeat(self, name: str, heartbeat: messages.Heartbeat) -> None:
        """Repeat what a broken connection may have lost."""
        run = self.run
        if not run.membership.members[name].follow(heartbeat):
            return
        if run.is_ending:
            run.outbox.send(name, messages.Stop(reason=run.end_reason))
        else:
            self._remove_agent(name, "its connection broke")
            run.outbox.send(name, messages.WhoAreYou())

    def _handle_leave_request(self, name: str) -> None:
        """Have an agent send its last states and leave, or dismiss it if it has none."""
        run = self.run
        reason = messages.LeaveRequest.REASON
        if name in run.capabilities:
            run.membership.members[name].is_leaving = True
            run.outbox.send(name, messages.Stop(reason=reason))
        else:
            run.outbox.send(name, messages.Dismissal())
            self._remove_agent(name, reason)

    def _handle_hello(self, hello: messages.Hello) -> None:
        run = self.run
        outbox = self.run.outbox
        if hello.name == SERVER:
            if run.membership.server.hello != hello:
                run.membership.server.hello = hello
                outbox.log(events.Server(state="joined", pid=hello.pid))
                age_s = run.job.knowledge.max_age_s if run.job.knowledge else 0.0
                settings = {"kind": "separate", "max_age_s": age_s}
                outbox.send(SERVER, messages.Welcome(job=settings))
            return
        state = "returned" if run.membership.suspects.pop(hello.name, None) else "joined"
        agent = run.admit(hello, state)
        if hello.name in run.joined_at_s:  # It may have reconnected any number of times.
            agent.num_connections = 0
        run.joined_at_s[hello.name] = run.now_s

    def _handle_capabilities(self, name: str, capabilities: TaskCapabilities) -> None:
        run = self.run
        if name not in run.membership.members:
            return
        if not run.capabilities:
            for task, signature in capabilities.signatures.items():
                run.outbox.log(events.ModelSignature(task=task, **signature.model_dump()))
        run.capabilities[name] = capabilities
        run.sent_assignments.pop(name, None)
        cores = run.membership.members[name].hello.cores
        run.outbox.log(events.Agent(member=name, state="ready", cores=cores))
        run.failure_traceback = run.failure_traceback or capabilities.traceback
        for task, reason in capabilities.refused.items():
            run.outbox.log(events.RunWarning(text=f"{name} cannot train {task}: {reason}"))
        for learner_name, num_steps in capabilities.holds.items():
            learner = run.learners.get(learner_name)
            if learner is not None and learner.agent in ("", name) and not learner.failure:
                learner.agent = name
                learner.moving_to = ""
                learner.placed_at_s = run.now_s
                learner.num_saved_steps = max(learner.num_saved_steps, num_steps)
        self._placement.update(f"{name} joined")

    def _remove_agent(self, name: str, reason: str) -> None:
        """Continue an agent's learners elsewhere, from their last saved states."""
        run = self.run
        if run.membership.members.pop(name, None) is None:
            return
        run.capabilities.pop(name, None)
        run.sent_assignments.pop(name, None)
        run.incoming_states.pop(name, None)
        run.received_files.pop(name, None)
        if run.is_ending:
            return
        run.membership.failure_counts[name] += 1
        run.outbox.log(events.Agent(member=name, state="lost", reason=reason))
        for learner in run.learners.values():
            if learner.agent == name:
                learner.agent = ""
                learner.moving_to = ""
        self._placement.update(f"{name} was lost")

    # -- learners ---------------------------------------------------------------------------------

    def _handle_learner_message(self, name: str, learner: LearnerState, message: Any) -> None:
        run = self.run
        match message:
            case LearnerProgress():
                self._handle_progress(name, learner, message)
            case TransferOutcome():
                self._handle_transfer_outcome(learner, message)
            case UpdateStoreLost(reason=reason, num_steps=num_steps):
                run.outbox.log(
                    events.StoreFailed(pupil=learner.name, num_steps=num_steps, reason=reason)
                )
            case AffinityReport():
                record_affinity(run, message)
                self._update_groups()
            case StateSent():
                self._handle_state_sent(name, learner, message.num_steps)
            case LearnerFailed(reason=reason) if not learner.failure:  # it may be sent twice
                learner.failure = reason
                learner.moving_to = ""
                run.failure_traceback = message.traceback
                if any(not other.failure for other in run.learners.values()):
                    text = (
                        f"{learner.name} on {name} failed: {reason.removesuffix('.')}. The other "
                        "tasks continue."
                    )
                    run.outbox.log(events.RunWarning(text=text, pupil=learner.name))
                    for line in message.traceback.splitlines():
                        run.outbox.log(events.ScriptOutput(member=name, text=line))
                self._update_groups()
                self._placement.update(f"{learner.name} has failed")

    def _handle_progress(self, name: str, learner: LearnerState, message: LearnerProgress) -> None:
        run = self.run
        if run.is_ending and "return" in learner.metrics and run.limits.reached({}, run.metrics):
            # A later, unconfirmed return would contradict the reason why the run has stopped.
            message = message.model_copy(update={"metrics": learner.metrics, "is_evaluated": False})
        was_done = learner.has_reached_limit(self.run.limits)
        if message.is_evaluated if run.job.has_patience else message.metrics != learner.metrics:
            run.patience[learner.name].add(message.num_steps, message.metrics)
            figures: dict[str, Any] = {"metrics": message.metrics, "steps": message.num_steps}
            figures["baseline"] = message.baseline or events.OPTIONAL
            run.outbox.log(events.TaskScores(pupil=learner.name, member=name, **figures))
        learner.last_report = message
        if learner.has_reached_limit(run.limits) and not was_done:
            self._update_groups()  # others may have waited for it
            self._placement.check_soon()

    def _handle_transfer_outcome(self, learner: LearnerState, message: TransferOutcome) -> None:
        learner.num_rejected += bool(message.reason)
        learner.num_accepted += not message.reason
        fields = {"pupil", "teacher", "currency", "num_bytes", "num_steps"}
        fields |= {"reason"} if message.reason else {"gain", "gain_error", "weight"}
        record = events.UpdateRejected if message.reason else events.UpdateAccepted
        self.run.outbox.log(record(**message.model_dump(include=fields)))

    def _handle_file(self, name: str, message: messages.StateChunk | FileOffer) -> None:
        try:
            self.run.add_file(name, message)
        except BadMessage as error:
            self.reject(name, str(error), self.run.now_s)

    def _handle_state_sent(self, name: str, learner: LearnerState, num_steps: int) -> None:
        received = self.run.received_files.get(name, {})
        paths = files_of(learner.name, received)
        files = {path: data for path in paths if (data := received.pop(path)) is not None}
        if files and len(files) == len(paths):
            learner.files = files
            learner.num_saved_steps = num_steps
            self._has_unsaved_state = True

    def _update_groups(self) -> None:
        if update_groups(self.run):
            self._placement.update("groups of related tasks have changed")

    # -- the end ----------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Start, continue or end the run, depending on its current state."""
        run = self.run
        if run.is_done:
            return
        if run.is_ending:
            last_sign_s = run.membership.last_sign_s(*run.membership.members)
            is_late = run.now_s > max(self._ending_since_s, last_sign_s) + GOODBYE_TIMEOUT_S
            if is_late or not run.membership.members:
                run.add_checkpoint()
                if run.has_begun:  # Until then, a resumed run would report step 0.
                    run.outbox.log(run.progress_report())
                run.is_done = True
            return
        if not run.has_begun and self._placement.has_join_timed_out and not self._start_late():
            return
        if run.has_begun and all(r.failure for r in run.learners.values()):
            failures = "; ".join(f"{r.name}: {r.failure}" for r in run.learners.values())
            run.fail(f"No task can be trained ({failures}). Fix at least one of them.")
        elif run.stop_reason or (run.has_begun and run.reached_limit()):
            self._begin_ending()
        elif run.has_begun and (reason := run.why_unreachable()):
            run.add_checkpoint()
            run.fail(reason)
        else:
            run.send_assignments()

    def _start_late(self) -> bool:
        """Start with the agents that are ready. If none is, fail and return False."""
        run = self.run
        if run.capabilities:
            self._placement.update("late agents are no longer awaited")
        elif not (self._is_restarted or run.job.agents.in_pool):
            run.fail(
                f"None of the {run.num_agents} agents was ready within "
                f"{run.job.agents.join_timeout_s:.0f} s. See their logs, or start them sooner."
            )
            return False
        return True

    def _begin_ending(self) -> None:
        run = self.run
        run.end_reason = run.stop_reason or run.reached_limit()
        if run.has_begun and run.job.has_patience and not run.sent_assignments:
            run.send_assignments()  # A resumed run without patience left still reports its metrics.
        run.is_ending = True
        self._ending_since_s = run.now_s
        run.send_to_all(messages.Stop(reason=run.end_reason))
        members = run.membership.members
        wait = Wait(lambda: not members, "agents to send their last states", lambda: members)
        self._waits.begin(wait, run.now_s)


def restore(run: SeparateRun, event: Mapping[str, Any]) -> None:
    """Replay one event of a coordinator that was killed. The agents report everything else."""
    learner = run.learners.get(str(event.get("pupil", "")))
    match event["kind"]:
        case "run":  # The recorder adds the failures before a resume to the summary.
            run.membership.failure_counts.clear()
        case "progress":
            run.elapsed_before_s = float(event.get("elapsed_s") or 0.0)
        case "agent" if event["state"] == "lost":
            run.membership.failure_counts[event["member"]] += 1
        case "lesson_taken" if learner:
            learner.num_accepted += 1
        case "lesson_refused" if learner:
            learner.num_rejected += 1
        case "kinship" if learner:
            run.add_affinity(event)
        case "groups":
            run.groups = tuple(tuple(group) for group in event["groups"])
            run.model_groups = tuple(tuple(group) for group in event.get("model_groups", ()))
            run.is_grouped = True
        case "rehomed":
            run.num_handed_over += 1
