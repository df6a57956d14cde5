"""The state of one separate task's learner: its agent, its progress and its last saved state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.runs.limits import Limits
from coterie.transport.control.task_messages import LearnerProgress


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
    files: Mapping[str, bytes] = field(default_factory=dict)  # its saved state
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


def files_of(learner: str, files: Mapping[str, bytes]) -> dict[str, bytes]:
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
