"""Builds the learner for a separate task, and tracks its share of the agent's time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from coterie.cluster.transport.control.messages import (
    DataWarning,
    LearnerProgress,
    StateSent,
    WireMessage,
)
from coterie.config.best_metric import BestMetric
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.task_specs import SeparateSpec
from coterie.knowledge.exchange import KnowledgeExchange
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.runs.checkpoints.best_weights import BestScore, best_file
from coterie.runs.limits import RecentLoss
from coterie.separate.agents.acting.networks import NetworkStudent, OffPolicyStudent
from coterie.separate.agents.acting.student import ActingStudent
from coterie.separate.agents.acting.tables import TabularStudent
from coterie.separate.agents.affinity_probe import AffinityProbe
from coterie.separate.agents.classifier import Classifier
from coterie.separate.agents.prototype_student import PrototypeStudent
from coterie.separate.agents.scout_probe import SCOUT_STEPS
from coterie.separate.agents.task_adapter import MAX_EXAMPLES, MAX_HELD_OUT
from coterie.separate.agents.task_learner import StudentSettings, TaskStudent
from coterie.tasks.multi_agent import IPPO
from coterie.tasks.reinforcement import PPO
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.replay_task import ReplayTask
from coterie.tasks.reinforcement.table_task import QLearning
from coterie.training.learner import LearnerSetup
from coterie.training.serialization import tensor_parts

Messages = list[WireMessage]
SPARE_FRACTION = 0.05  # of the samples


@dataclass
class LearnerSlot:
    """A learner, with the time that it has used and the results that it has reported."""

    study: KnowledgeExchange
    student: TaskStudent
    priority: float
    weighted_time_s: float = 0.0  # over its priority: the learner with the least is next
    is_done: bool = False  # whether it has taken all steps or epochs of the job
    recent_loss: RecentLoss = field(default_factory=RecentLoss)
    metrics: Mapping[str, float] = field(default_factory=dict)
    reported_at_s: float = -math.inf
    saved_at_s: float = 0.0
    save_took_s: float = 0.0
    training_s: float = 0.0  # of its steps
    sharing_s: float = 0.0  # of its knowledge updates
    scored_at_s: float = -math.inf
    score_took_s: float = 0.0
    affinity_probe: AffinityProbe | None = None  # where related tasks are to be found
    model_probe: AffinityProbe | None = None  # while whole models are compared
    warnings: list[str] = field(default_factory=list)  # not sent yet
    is_too_late: bool = False  # whether its related tasks were found too late to join them
    updated_at_steps: int = 0  # when it last accepted an update, or started on this agent
    is_disconnected: bool = False
    scored_epoch: int = 0
    scored_step: int = -1  # An evaluation because the run stops does not count.
    best_value: float | None = None  # of its own weights so far, by the metric that chooses them
    best_weights: list[memoryview] = field(default_factory=list)  # not sent yet

    @property
    def done(self) -> dict[str, float]:
        """The learner's steps and epochs so far."""
        return {"steps": self.student.num_steps, "epochs": self.student.num_epochs}

    @property
    def uses_prototypes(self) -> bool:
        return isinstance(self.student, PrototypeStudent) and self.student.uses_prototypes

    @property
    def is_alone(self) -> bool:
        """Whether scouts decide what the learner shares, and it has not joined a group yet."""
        student = self.student
        has_scouts = isinstance(student, PrototypeStudent) or student.settings.compares_models
        return has_scouts and not (self.uses_prototypes or student.shares_model)

    def note_scores(self, metrics: Mapping[str, float], best: BestMetric) -> None:
        """Record new metrics, and copy the weights if they are the best so far."""
        self.metrics, self.scored_epoch = metrics, self.student.data_epoch
        score = BestScore.of(metrics, best, self.student.num_steps, self.student.num_epochs)
        if score.beats(self.best_value):
            self.best_value = score.value
            self.best_weights = tensor_parts(self.student.weights(), score.to_metadata())

    def progress_message(self) -> LearnerProgress:
        student = self.student
        loss = self.recent_loss.report()
        return LearnerProgress(
            pupil=student.name,
            num_steps=student.num_steps,
            num_samples=student.num_samples_seen,
            data_epoch=student.data_epoch,
            num_epochs=student.num_epochs,
            num_train=student.num_samples,
            loss=math.nan if loss is None else loss,
            learning_rate=student.learning_rate,
            metrics=dict(self.metrics),
            is_evaluated=self.scored_step == student.num_steps,
            baseline=student.baseline.scores() if self.metrics else {},
            published_bytes=dict(student.published_bytes),
            received_bytes=dict(student.received_bytes),
        )

    def warn_of_missed_sharing(self) -> None:
        """Warn at the end of training if a learner has shared little or nothing by accident."""
        student = self.student
        probe = self.model_probe or self.affinity_probe
        num_alone = student.num_steps - self.updated_at_steps
        if self.uses_prototypes and num_alone > max(SCOUT_STEPS, student.num_steps / 2):
            self.warnings.append(
                f"It trained through prototypes without an update for its last {num_alone} steps, "
                "which can be worse than plain training. Use agents of similar speed and equal "
                "priorities, or compare with a run without `knowledge`."
            )
        elif self.is_alone and probe is not None and not probe.is_done:
            self.warnings.append(
                "It finished before its related tasks were found, so it trained alone. Train for "
                "longer, or use agents of similar speed and equal priorities."
            )

    def warning_messages(self) -> Messages:
        """Return warnings about new problems in the learner's data, environments or sharing."""
        texts = [*self.warnings, *self.student.remarks.new_remarks()]
        self.warnings.clear()
        return [DataWarning(text=f"{self.student.task}: {text}") for text in texts]

    def state_messages(self, sender: FileSender) -> Messages:
        """Return the learner's state, followed by a message that it is complete."""
        student = self.student
        messages: Messages = []
        for file, data in student.files().items():
            messages += sender.whole_file(file, [memoryview(data)], student.num_steps)
        messages.append(StateSent(pupil=student.name, num_steps=student.num_steps))
        return [*messages, *self.best_messages(sender)]

    def best_messages(self, sender: FileSender) -> Messages:
        """Return the best weights, unless they have already been sent."""
        parts, self.best_weights = self.best_weights, []
        if not parts:
            return []
        return [*sender.whole_file(best_file(self.student.task), parts, self.student.num_steps)]


def make_student(
    job: Job,
    name: str,
    setup: LearnerSetup,
    sharing: KnowledgeSettings | None,
    classifier: Classifier | None = None,
    compares_models: bool = False,
) -> TaskStudent:
    """Build an untrained learner, with the held-out data that its acceptance tests need."""
    assert isinstance(job.task, SeparateSpec)
    task = job.task.students[name]
    held_out = sharing.held_out if sharing and sharing.acceptance == "held-out" else 0.0
    if compares_models:  # a large task can spare samples, and its scout sees too few to be sure
        num = setup.task.num_train
        held_out = min(SPARE_FRACTION, MAX_HELD_OUT / num) if num > MAX_EXAMPLES else 0.0
    num_recent = sharing.every_steps * job.batch if sharing else 0
    test_steps = sharing.test_steps if sharing else 0
    settings = StudentSettings(
        name,
        task,
        job.batch,
        job.seed,
        held_out,
        tuple(job.task.tasks[task].classes or ()),
        plays_tests=bool(held_out or (sharing and "policies" in sharing.transfer_methods)),
        num_recent=num_recent,
        test_steps=num_recent // 2 if test_steps == "auto" else test_steps,
        compares_models=compares_models,
        keeps_duplicates=job.task.split == "distinct",
    )
    if classifier is not None:
        return PrototypeStudent(setup, settings, classifier)
    return _student_class(setup.task)(setup, settings)


def _student_class(task: object) -> type[TaskStudent]:
    match task:
        case QLearning():
            return TabularStudent
        case ReplayTask():
            return OffPolicyStudent
        case PPO() if task.spaces.factors and task.spaces.action_size:
            return ActingStudent  # Imitation has no loss for mixed actions.
        case PPO(is_recurrent=False) if not isinstance(task, IPPO):
            return NetworkStudent
        case ReinforcementTask():
            return ActingStudent
    return TaskStudent
