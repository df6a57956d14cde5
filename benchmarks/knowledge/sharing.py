"""Runs Coterie's knowledge exchange between the learners of one process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from benchmarks.knowledge.race import Agents
from coterie.knowledge import (
    AcceptAll,
    ExchangeSettings,
    KnowledgeExchange,
    Student,
    TransferMethod,
)

Groups = Iterable[Collection[str]]  # names of learners
UNGUARDED = ExchangeSettings(gate=AcceptAll())  # without the acceptance test


@dataclass
class Meetings:
    """Synchronous exchanges: every learner publishes its updates, and then applies the others'."""

    studies: Sequence[KnowledgeExchange]
    every: int = 10  # steps
    begin: int = 10  # the step of the first exchange
    regroup: Callable[[Sequence[Student]], Groups] | None = None  # called at the first exchange
    events: list[object] = field(default_factory=list)
    groups: list[tuple[str, ...]] = field(default_factory=list)

    def __call__(self, num_steps: int) -> int:
        """Exchange updates if that is due, and return the bytes sent and received."""
        if num_steps < self.begin or num_steps % self.every:
            return 0
        if self.regroup is not None and not self.groups:
            self._form(self.regroup([study.student for study in self.studies]))
        before = self._num_bytes()
        written = self.written()
        for study in self.studies:
            others = [name for name in written if name != study.student.name]
            heard = [name for name in others if study.kin is None or name in study.kin]
            self.events += study.learn(data for name in heard for data in written[name])
        return self._num_bytes() - before

    def written(self) -> dict[str, list[bytes]]:
        return {study.student.name: study.teach()[0] for study in self.studies}

    def _form(self, groups: Groups) -> None:
        self.groups = [tuple(sorted(group)) for group in groups]
        for study in self.studies:
            mine = [group for group in self.groups if study.student.name in group]
            study.kin = frozenset(name for group in mine for name in group)

    def _num_bytes(self) -> int:
        return sum(study.taught_bytes + study.received_bytes for study in self.studies)


def sharing(
    agents: Agents,
    currencies: Callable[[], Sequence[TransferMethod]],
    rules: ExchangeSettings = UNGUARDED,
    **when: object,
) -> Agents:
    studies = [KnowledgeExchange(scholar, currencies(), rules) for scholar in agents.scholars]
    agents.share = Meetings(studies, **when)  # type: ignore[arg-type]
    return agents
