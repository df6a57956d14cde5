"""The coordinator's state for separate tasks: agents, learners and groups of related tasks.

It uses no sockets, clocks or files. The engine carries out what is in the outbox.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from coterie.cluster.transport.control.file_chunks import FileAssembler, split_file
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import (
    SERVER,
    AssignLearners,
    Hello,
    LearnerProgress,
    StateChunk,
    TaskCapabilities,
)
from coterie.config.best_metric import CHECK
from coterie.config.job import Job
from coterie.config.task_specs import BUDGETS, SeparateSpec
from coterie.planner.placement.learners import (
    Affinities,
    AgentProfile,
    LearnerRequest,
    affinities_of,
)
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.state.membership import AgentRegistry
from coterie.runs.checkpoints.best_weights import best_file
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.failure_rate import failures_per_s
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.limits import Limits, RecentSpeed
from coterie.runs.log import events
from coterie.runs.patience import Patience


class SeparateRun(BaseRun):
    """The agents, the learners on them, and the groups that exchange knowledge updates."""

    has_transfer_graph = True

    def __init__(self, job: Job, num_agents: int) -> None:
        assert isinstance(job.task, SeparateSpec)
        super().__init__(job, num_agents)
        self.spec = job.task
        self.membership = AgentRegistry()
        self.membership.server.is_used = True  # it stores the knowledge updates
        self.end_reason = ""
        self.capabilities: dict[str, TaskCapabilities] = {}  # by agent
        self.joined_at_s: dict[str, float] = {}  # by agent
        self.incoming_states: dict[str, FileAssembler] = {}  # by agent
        self.received_files: dict[str, dict[str, FileData | None]] = {}  # None if a file is lost
        self.sent_assignments: dict[str, AssignLearners] = {}  # the last one, by agent
        self.placement: dict[str, str] | None = None  # learners' agents, once training begins
        self.num_handed_over = 0
        self._speed = RecentSpeed()
        self.affinities: dict[str, dict[str, tuple[float, float]]] = {}  # by learner
        self.gains: dict[str, tuple[float, float]] = {}  # of sharing over training alone
        self.latecomers: set[str] = set()  # that reported theirs too late to join a group
        self.first_affinity_s = 0.0  # when the first of these was reported
        self.groups: tuple[tuple[str, ...], ...] = ()
        self.model_candidates: set[str] = set()  # that can compare whole models
        self.model_affinities: dict[str, dict[str, tuple[float, float]]] = {}
        self.model_gains: dict[str, tuple[float, float]] = {}
        self.model_groups: tuple[tuple[str, ...], ...] = ()  # the groups that share whole models
        self.model_report_s: float | None = None  # of the last report, until groups follow from it
        self.is_grouped = False  # whether the groups are decided
        self._best_files = frozenset(map(best_file, self.spec.tasks))
        self.learners = {
            name: LearnerState(name, task, self.spec.tasks[task].priority)
            for name, task in self.spec.students.items()
        }
        self.patience = {name: Patience(job, name) for name in self.learners}

    @property
    def has_begun(self) -> bool:
        """Whether the learners have been placed."""
        return self.placement is not None

    @property
    def late_agents(self) -> list[str]:
        """The agents that are still starting or building their tasks."""
        building = self.membership.members.keys() - self.capabilities.keys()
        return [*self.membership.loading_names, *building]

    def is_fenced(self, hello: Hello) -> bool:
        """Return whether this is a second server, which is refused."""
        current = self.membership.server.hello
        return hello.name == SERVER and current is not None and hello.pid != current.pid

    # -- figures ----------------------------------------------------------------------------------

    @property
    def elapsed_s(self) -> float:
        """The time since training started, including the time before a resume."""
        return self.elapsed_before_s + (
            self.now_s - self.training_began_s if self.has_begun else 0.0
        )

    @property
    def active_learners(self) -> list[LearnerState]:
        """The learners that have neither finished nor failed."""
        return list(filter(self._is_active, self.learners.values()))

    def _is_active(self, learner: LearnerState) -> bool:
        return not (learner.failure or learner.has_reached_limit(self.limits))

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics. METRIC averages over tasks, and TASK/METRIC over a task's learners."""
        values_of: dict[str, dict[str, list[float]]] = {}
        learners = [learner for learner in self.learners.values() if not learner.failure]
        names = {name for learner in learners for name in learner.metrics}
        for learner in learners:
            # A policy that has passed no check must still count in the mean that ends the run.
            unchecked = {CHECK + k: v for k, v in learner.metrics.items() if CHECK + k in names}
            for metric, value in {**unchecked, **learner.metrics}.items():
                values_of.setdefault(metric, {}).setdefault(learner.task, []).append(value)
        means = {metric: fmean(map(fmean, tasks.values())) for metric, tasks in values_of.items()}
        for metric, tasks in values_of.items():
            means |= {f"{task}/{metric}": fmean(values) for task, values in tasks.items()}
        return means

    def done(self) -> dict[str, float]:
        """Return the epochs and steps of the slowest learner, and the run's minutes."""
        learners = [learner for learner in self.learners.values() if not learner.failure]
        reports = [learner.last_report for learner in learners]
        return {
            "steps": min((learner.num_steps for learner in learners), default=0),
            "epochs": min((t.num_epochs if t else 0.0 for t in reports), default=0.0),
            "minutes": self.trained.total_s(self.elapsed_s) / 60,
        }

    def reached_limit(self) -> str:
        """Describe the limit of `until` that is reached, or return ""."""
        if self.end_reason:
            return self.end_reason
        metrics = self.metrics if self.limits.has_goals else {}
        if reason := self.limits.reached(
            {"minutes": self.trained.total_s(self.elapsed_s) / 60}, metrics
        ):
            return reason
        if any(map(self._is_active, reversed(self.learners.values()))):
            active = filter(self._is_active, self.learners.values())
            is_over = all(self.patience[each.name].reached() for each in active)
            return "every task stopped improving (until.patience)" if is_over else ""
        failed = [learner.name for learner in self.learners.values() if learner.failure]
        but = f", but {' and '.join(failed)} failed" if failed else ""
        return f"every task has reached its limit{but}"

    def why_unreachable(self) -> str:
        """Explain why no limit of `until` can be reached any more, or return ""."""
        failed = [learner for learner in self.learners.values() if learner.failure]
        if not failed:
            return ""
        active_tasks = {learner.task for learner in self.learners.values() if not learner.failure}
        tasks = {name: task for name, task in self.spec.tasks.items() if name in active_tasks}
        remaining = self.spec.model_copy(update={"tasks": tasks})
        if {*BUDGETS, *remaining.scores} & self.job.until.keys() or self.job.has_patience:
            return ""
        reasons = "; ".join(f"{learner.name}: {learner.failure}" for learner in failed)
        return (
            f"The run can never end, because `until` has only {', '.join(self.job.until)} of "
            f"tasks that have failed ({reasons}). Fix these tasks, or add steps, epochs or "
            "minutes to `until`."
        )

    def progress_report(self) -> events.Progress:
        """Return the next `progress` event."""
        reports = [r.last_report for r in self.learners.values() if r.last_report]
        losses = [t.loss for t in reports if t.loss == t.loss]
        rates = {report.learning_rate for report in reports}
        done = self.done()
        num_samples = sum(t.num_samples for t in reports)
        # A resumed learner's first report contains all of its earlier work.
        has_speed = all(r.last_report or r.failure for r in self.learners.values())
        return events.Progress(
            steps=min(
                (r.num_steps for r in self.active_learners), default=self.job.until.get("steps")
            ),
            data_epoch=min((t.data_epoch for t in reports), default=0),
            epochs=done["epochs"],
            loss=sum(losses) / len(losses) if losses else None,
            learning_rate=rates.pop() if len(rates) == 1 else None,
            samples=num_samples,
            per_s=self._speed.update(self.now_s, num_samples) if has_speed else None,
            elapsed_s=self.elapsed_s,
            trained_s=self.trained_field(self.elapsed_s),
            eta_s=self.limits.time_left_s(self.now_s, done) if has_speed else None,
            fraction=self.limits.fraction(done),
            metrics=self.metrics,
            pupils={r.name: r.to_row() for r in self.learners.values()},
        )

    def summary(self) -> events.Summary:
        """Return the results of the run."""
        published: Counter[str] = Counter()
        for report in (r.last_report for r in self.learners.values() if r.last_report):
            published.update(report.published_bytes)
        learners = list(self.learners.values())
        return events.Summary(
            accuracy=self.metrics.get("accuracy"),
            metrics=self.metrics,
            agents=self.num_agents,
            seconds=self.elapsed_s,
            steps=sum(r.num_steps for r in learners),
            kills_survived=self.membership.failure_counts.total(),
            handed_over=self.num_handed_over,
            lessons_taken=sum(r.num_accepted for r in learners),
            lessons_refused=sum(r.num_rejected for r in learners),
            published_bytes=dict(published),
            groups=self.groups,
            pupils={r.name: r.to_row() for r in learners},
        )

    # -- files ------------------------------------------------------------------------------------

    def add_file(self, agent: str, message: StateChunk | FileOffer) -> None:
        """Add a staged file or a chunk of a learner's state, or of a task's best weights."""
        data: FileData | None
        if isinstance(message, FileOffer):
            data = self.staged_file(agent, message.token)
        else:
            chunks = self.incoming_states.setdefault(agent, FileAssembler())
            chunks.add(message)
            if (data := chunks.files.pop(message.file, None)) is None:
                return
        if message.file not in self._best_files:
            self.received_files.setdefault(agent, {})[message.file] = data
        elif data is not None:
            self.outbox.best_weights.append((message.file, data))

    # -- placement --------------------------------------------------------------------------------

    def available_agents(self) -> list[AgentProfile]:
        """Return the agents that can train, with their speeds and failure rates."""
        found = []
        for name, capabilities in self.capabilities.items():
            if name in self.membership.members:
                present_s = self.now_s - self.joined_at_s[name] if self.has_begun else 0.0
                rate = failures_per_s(self.membership.failure_counts[name], present_s)
                found.append(AgentProfile(name, capabilities.step_s, rate))
        return found

    def learners_to_place(self) -> list[LearnerRequest]:
        """Return the active learners. Those of priority 0 wait for the others."""
        active = self.active_learners
        lowest = 0.0 if any(r.priority for r in active) else 1.0
        return [
            LearnerRequest(
                r.name, r.task, r.priority or lowest, r.agent, self.now_s - r.placed_at_s
            )
            for r in active
        ]

    def add_affinity(self, event: Mapping[str, Any]) -> None:
        """Record what a learner has measured, from the fields of its `Affinity` event."""
        name = event["pupil"]
        rows, gains = self.affinities, self.gains
        if event.get("is_of_models"):
            rows, gains = self.model_affinities, self.model_gains
            self.model_report_s = self.now_s
        rows[name] = {teacher: tuple(pair) for teacher, pair in event["row"].items()}
        if event.get("gain"):
            gains[name] = tuple(event["gain"])
        if event.get("compares_models"):
            self.model_candidates.add(name)
        if event.get("is_too_late"):
            self.latecomers.add(name)

    @property
    def affinity_weights(self) -> Affinities:
        """The known benefit that each learner gets from each other one."""
        return affinities_of(
            self.groups, self.spec.students, self.affinities | self.model_affinities
        )

    @property
    def idle_learners(self) -> tuple[str, ...]:
        """The learners that have failed, have finished or have no agent yet."""
        training = {learner.name for learner in self.active_learners if learner.agent}
        return tuple(name for name in self.learners if name not in training)

    @property
    def has_auto_groups(self) -> bool:
        """Whether the groups follow from measured affinities."""
        groups = self.job.knowledge.groups if self.job.knowledge else "none"
        return groups == "auto" or (groups != "none" and self.has_auto_method)

    @property
    def has_auto_method(self) -> bool:
        """Whether `method: auto` finds related classifiers by training short-lived copies."""
        return self.job.knowledge is not None and self.job.knowledge.chooses_method(self.spec)

    @property
    def seeking_affinity(self) -> tuple[str, ...]:
        """The learners that have yet to measure their affinities."""
        if not self.has_auto_groups:
            return ()
        known = {*self.idle_learners, *self.affinities}
        return tuple(name for name in self.learners if name not in known)

    @property
    def comparing_models(self) -> tuple[str, ...]:
        """The learners that compare whole models, because they have found no trunk to share."""
        names = self.model_candidates.difference(*set(self.groups) - set(self.model_groups))
        if not self.is_grouped or len(names - self.latecomers) < 2:
            return ()
        scoutless = (name for name, row in self.model_affinities.items() if len(row) < 2)
        return tuple(sorted(names.difference(self.idle_learners, scoutless)))

    @property
    def seeking_models(self) -> tuple[str, ...]:
        """The learners that have yet to report on whole models."""
        return tuple(name for name in self.comparing_models if name not in self.model_affinities)

    def assignment_for(self, agent: str) -> AssignLearners:
        """Return an agent's learners, and the groups that exchange updates."""
        held = {
            r.name: r.num_saved_steps
            for r in self.learners.values()
            if r.agent == agent and not (r.moving_to or r.failure)
        }
        server = self.membership.server.hello
        # These learners may have no scout, so the others must not wait for one.
        scoutless = [
            n for n, row in self.affinities.items() if self.has_auto_method and len(row) < 2
        ]
        return AssignLearners(
            students=held,
            groups=self.groups,
            idle=(*self.idle_learners, *scoutless),
            seeking_affinity=self.seeking_affinity,
            comparing_models=self.comparing_models if self.seeking_models else (),
            seeking_models=self.seeking_models,
            sharing_models=sum(self.model_groups, ()),
            store_address=server.endpoint if server else "",
        )

    def send_assignments(self) -> None:
        """Send each changed assignment, preceded by the states of its new learners."""
        for agent in [name for name in self.capabilities if name in self.membership.members]:
            assignment, before = self.assignment_for(agent), self.sent_assignments.get(agent)
            if assignment == before:
                continue
            held = {*self.capabilities[agent].holds, *(before.students if before else ())}
            for learner in (self.learners[n] for n in assignment.students if n not in held):
                for file, data in learner.files.items():
                    for chunk in split_file(learner.num_saved_steps, file, data):
                        self.outbox.send(agent, chunk)
            self.sent_assignments[agent] = assignment
            self.capabilities[agent] = self.capabilities[agent].model_copy(update={"holds": {}})
            self.outbox.send(agent, assignment)

    def add_checkpoint(self) -> None:
        """Save the last states of all learners."""
        files = {path: data for r in self.learners.values() for path, data in r.files.items()}
        if not files:
            return
        steps = {r.name: r.num_saved_steps for r in self.learners.values() if r.files}
        meta = {
            "round": sum(steps.values()),
            "steps": steps,
            "elapsed_s": self.elapsed_s,
            "metrics": self.metrics,
            "groups": self.groups,
            "job": self.job.model_dump(by_alias=True, mode="json"),
        }
        self.outbox.checkpoints.append(CheckpointData(sum(steps.values()), files, meta))


@dataclass
class LearnerState:
    """A learner as its coordinator knows it."""

    name: str
    task: str
    priority: float = 1.0
    agent: str = ""  # where it runs
    moving_to: str = ""  # the agent that starts it once the present one has released it
    placed_at_s: float = 0.0
    last_report: LearnerProgress | None = None
    files: Mapping[str, FileData] = field(default_factory=dict)  # its saved state
    num_saved_steps: int = 0  # the steps of the saved state
    failure: str = ""  # why it cannot continue
    num_accepted: int = 0  # knowledge updates
    num_rejected: int = 0

    @property
    def num_steps(self) -> int:
        """The number of steps in the last report."""
        return self.last_report.num_steps if self.last_report else self.num_saved_steps

    @property
    def metrics(self) -> Mapping[str, float]:
        """The metrics of the last evaluation."""
        return self.last_report.metrics if self.last_report else {}

    def has_reached_limit(self, limits: Limits) -> bool:
        """Return whether it has done all of the job's steps or epochs."""
        report = self.last_report
        done = {"steps": report.num_steps, "epochs": report.num_epochs} if report else {}
        return bool(limits.reached(done))

    def to_row(self) -> dict[str, Any]:
        """Return the learner's row for `progress` and `summary` events."""
        report = self.last_report
        return {
            "agent": self.agent,
            "steps": self.num_steps,
            "loss": report.loss if report else None,
            "learning_rate": report.learning_rate if report else None,
            "epochs": report.num_epochs if report else 0.0,
            "samples": report.num_samples if report else 0,
            "num_train": report.num_train if report else 0,
            "metrics": dict(self.metrics),
            "taken": self.num_accepted,
            "refused": self.num_rejected,
            "sent_bytes": sum(report.published_bytes.values()) if report else 0,
            "heard_bytes": sum(report.received_bytes.values()) if report else 0,
            "broken": self.failure,
        }


def files_of[T](learner: str, files: Mapping[str, T]) -> dict[str, T]:
    """Return the files that belong to one learner's state.

    >>> files_of("greek", {"greek/model": b"", "greek-2/model": b""})
    {'greek/model': b''}
    """
    return {path: data for path, data in files.items() if path.startswith(f"{learner}/")}


def describe_placement(learners: Sequence[LearnerState]) -> str:
    """Describe which learner runs on which agent.

    >>> learners = [LearnerState(name, name, agent="pi" * (name != "c")) for name in "abc"]
    >>> describe_placement(learners)
    'a and b on pi; c nowhere'
    """
    names_by_agent: dict[str, list[str]] = {}
    for learner in learners:
        names_by_agent.setdefault(learner.agent, []).append(learner.name)
    unplaced = names_by_agent.pop("", [])
    texts = [f"{_join_names(names)} on {agent}" for agent, names in sorted(names_by_agent.items())]
    return "; ".join([*texts, *([f"{_join_names(unplaced)} nowhere"] if unplaced else [])])


def _join_names(names: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
