"""The messages between the coordinator and agents that train separate tasks.

There are no groups or rounds. Agents are assigned learners, and report their progress.
"""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from coterie.runs.signature import Signature
from coterie.transport.control.message_base import Count, NonNegative
from coterie.transport.control.messages import WireMessage

# -- agent to coordinator ------------------------------------------------------------------------


class TaskCapabilities(WireMessage):
    """The tasks that an agent can train, and the learners that it holds."""

    kind: Literal["task-capabilities"] = "task-capabilities"
    step_s: dict[str, NonNegative]  # seconds per step, by task
    refused: dict[str, str] = Field(default_factory=dict)  # reasons, by task
    traceback: str = ""  # the user's traceback for the last refusal
    holds: dict[str, Count] = Field(default_factory=dict)  # steps done, by learner
    signatures: dict[str, Signature] = Field(default_factory=dict)  # by task, stored for serving


class LearnerProgress(WireMessage):
    """A learner's progress, and the bytes of knowledge updates that it sent and received."""

    kind: Literal["learner-progress"] = "learner-progress"
    pupil: str
    num_steps: Count
    num_samples: Count
    data_epoch: Count
    num_epochs: NonNegative  # with the fraction of the current one
    num_train: Count = 0  # samples in an epoch
    loss: float
    learning_rate: float | None = None  # of the first parameter group
    metrics: dict[str, float] = Field(default_factory=dict)  # the latest
    published_bytes: dict[str, Count] = Field(default_factory=dict)  # by transfer method
    received_bytes: dict[str, Count] = Field(default_factory=dict)


class TransferOutcome(WireMessage):
    """A student accepted or rejected a knowledge update."""

    kind: Literal["transfer-outcome"] = "transfer-outcome"
    pupil: str
    teacher: str
    currency: str  # the transfer method
    num_bytes: Count
    num_steps: Count  # the student's steps
    reason: str = ""  # why it was rejected, if it was
    gain: float = 0.0  # the gain in held-out utility from all updates applied together
    gain_error: float = 0.0
    weight: NonNegative = 0.0  # this update's share among them, from 0 to 1


class UpdateStoreLost(WireMessage):
    """A learner cannot reach the store of knowledge updates, and continues alone."""

    kind: Literal["update-store-lost"] = "update-store-lost"
    pupil: str
    num_steps: Count
    reason: str


class AffinityReport(WireMessage):
    """How well other learners predict this one's samples, as (affinity, standard error)."""

    kind: Literal["affinity-report"] = "affinity-report"
    pupil: str
    num_steps: Count
    affinities: dict[str, tuple[float, float]]
    reason: str = ""  # why it could not be measured


class StateSent(WireMessage):
    """The agent has sent all files of a learner's state after `num_steps`."""

    kind: Literal["state-sent"] = "state-sent"
    pupil: str
    num_steps: Count


class LearnerReleased(WireMessage):
    """The agent no longer holds this learner, whose state was sent before."""

    kind: Literal["learner-released"] = "learner-released"
    pupil: str
    num_steps: Count


class LearnerFailed(WireMessage):
    """A learner cannot continue. The agent's other learners keep training."""

    kind: Literal["learner-failed"] = "learner-failed"
    pupil: str
    reason: str
    traceback: str = ""  # set if the user's code raised


# -- coordinator to agent ------------------------------------------------------------------------


class AssignLearners(WireMessage):
    """All learners that the agent holds from now on.

    The state of a learner that moves here was sent before this message.
    """

    kind: Literal["assign-learners"] = "assign-learners"
    students: dict[str, Count]  # steps done, by learner
    groups: tuple[tuple[str, ...], ...] = ()  # learners that exchange knowledge updates
    idle: tuple[str, ...] = ()  # failed, finished or not started: do not wait for them
    seeking_affinity: tuple[str, ...] = ()  # learners whose related tasks are still to be measured
    store_address: str = ""  # where knowledge updates are stored


LearnerMessage = (
    TaskCapabilities
    | LearnerProgress
    | TransferOutcome
    | UpdateStoreLost
    | AffinityReport
    | StateSent
    | LearnerReleased
    | LearnerFailed
)
