"""Finds related tasks by evaluating the other learners' models once on a learner's own samples."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import ClassVar

from coterie.cluster.transport.control.messages import AffinityReport
from coterie.errors import KnowledgeUpdateError, quoted
from coterie.knowledge.fusion import ParameterFusion
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.task_affinity import AffinityRow, PeerFactory, cross_loss_row
from coterie.knowledge.transfer_method import TransferMethod
from coterie.knowledge.update_store import UpdateStore
from coterie.separate.agents.task_learner import TaskStudent

MIN_STEPS_ALONE = 30  # before models are compared
MAX_WAIT_STEPS = 300  # to wait for the models of slower learners, while training goes on
PROBE_METHOD = "kinship"
FULL_MODEL = ParameterFusion(part="*", name=PROBE_METHOD)  # all parameters; no learner fuses them


@dataclass
class AffinityProbe:
    """Publishes one learner's model, and tests those of `other_learners`.

    It starts after `start_steps`, and reads the store every `every_steps`. While another learner
    still needs its model, it publishes that every `republish_s`, before the store expires it.
    """

    fusion: ClassVar[ParameterFusion] = FULL_MODEL
    other_learners: frozenset[str]
    every_steps: int
    make_peer: PeerFactory | None = None  # for models of another shape
    start_steps: int = MIN_STEPS_ALONE
    republish_s: float = math.inf
    idle_learners: frozenset[str] = frozenset()  # whose models it does not wait for
    is_done: bool = False
    is_needed_by_others: bool = True  # whether another learner still tests
    cursor: int = 0  # in the store, up to which it has read
    _published_at_s: float = -math.inf
    _deadline_steps: int | None = None
    _gain: tuple[float, float] | None = None  # over training alone, if `_measure` estimates it
    _models: dict[str, KnowledgeUpdate] = field(default_factory=dict)

    def advance(
        self, student: TaskStudent, store: UpdateStore, now_s: float
    ) -> AffinityReport | None:
        """Publish and read models if that is due, and return the affinities once they are known."""
        num_steps = student.num_steps
        if num_steps < self.start_steps or num_steps % self.every_steps:
            return None
        if self.is_needed_by_others and now_s - self._published_at_s >= self.republish_s:
            store.publish(self._own_model(student).to_bytes())
            self._published_at_s = now_s
        if self.is_done:
            return None
        self._deadline_steps = self._deadline_steps or num_steps + MAX_WAIT_STEPS
        self.cursor, updates = store.since(self.cursor)
        for data in updates:
            self._collect_model(data)
        if (
            num_steps < self._deadline_steps
            and self.other_learners - self.idle_learners - self._models.keys()
        ):
            return None
        models, self._models = self._models, {}
        try:
            return self._report(student, self._measure(student, models.values()))
        except Exception as error:  # of the user's samples: the coordinator waits for an answer
            return self._report(student, self._own_row(student), quoted(error))

    def _own_model(self, student: TaskStudent) -> KnowledgeUpdate:
        return self.fusion.teach(student)

    def _own_row(self, student: TaskStudent) -> AffinityRow:
        """Return the affinities of a learner that has measured no other."""
        return {}

    def _measure(self, student: TaskStudent, models: Iterable[KnowledgeUpdate]) -> AffinityRow:
        return cross_loss_row(student, models, self.make_peer)

    def _report(self, student: TaskStudent, row: AffinityRow, reason: str = "") -> AffinityReport:
        self.is_done = True
        return AffinityReport(
            pupil=student.name,
            num_steps=student.num_steps,
            affinities=row,
            gain=self._gain,
            reason=reason,
        )

    def _collect_model(self, data: bytes) -> None:
        try:
            update = KnowledgeUpdate.from_bytes(data)
        except KnowledgeUpdateError:  # reported where knowledge updates are applied
            return
        if update.currency == self.fusion.name and update.teacher in self.other_learners:
            self._models[update.teacher] = update


def can_teach(teacher: Student, student: Student, methods: Sequence[TransferMethod]) -> bool:
    """Return whether any of these methods produces an update from `teacher` that fits `student`."""
    for method in methods:
        with suppress(Exception):  # of models and samples that it does not fit
            method.check(method.teach(teacher), student)
            return True
    return False
