"""The events that report what happened to knowledge updates."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, ClassVar


@dataclass(frozen=True)
class UpdateAccepted:
    """A student applied an update. The gain belongs to all updates that were applied together.

    >>> print(UpdateAccepted("bob", 40, "ann", "labels", 370, 0.02, 0.01, 0.5).line())
    bob accepted an update in labels from ann at step 40: held-out utility +0.02 ± 0.01, 370 bytes
    """

    kind: ClassVar[str] = "lesson_taken"
    pupil: str
    num_steps: int  # of the student
    teacher: str
    currency: str
    num_bytes: int
    gain: float  # in held-out utility, by all updates of this transfer method together
    gain_error: float  # its standard error
    weight: float  # of this update among them, 0 to 1

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} accepted an update in {self.currency} from {self.teacher} at step "
            f"{self.num_steps}: held-out utility {self.gain:+.3g} ± {self.gain_error:.2g}, "
            f"{self.num_bytes:,} bytes"
        )

    def fields(self) -> dict[str, Any]:
        """Return the event's fields for the log, without its kind."""
        return asdict(self)


@dataclass(frozen=True)
class UpdateRejected:
    """A student rejected an update.

    >>> print(UpdateRejected("bob", 40, "eve", "labels", 9, "it would do harm").line())
    bob rejected an update in labels from eve at step 40: it would do harm
    """

    kind: ClassVar[str] = "lesson_refused"
    pupil: str
    num_steps: int
    teacher: str
    currency: str
    num_bytes: int
    reason: str

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} rejected an update in {self.currency} from {self.teacher} at step "
            f"{self.num_steps}: {self.reason}"
        )

    def fields(self) -> dict[str, Any]:
        """Return the event's fields for the log, without its kind."""
        return asdict(self)


@dataclass(frozen=True)
class UpdateStoreFailed:
    """The update store could not be written or read, so the student continues alone.

    >>> print(UpdateStoreFailed("bob", 40, "connection refused").line())
    bob could not reach the update store at step 40 and trains on alone: connection refused
    """

    kind: ClassVar[str] = "board_failed"
    pupil: str
    num_steps: int
    reason: str

    def line(self) -> str:
        """Describe the event in one line."""
        return (
            f"{self.pupil} could not reach the update store at step {self.num_steps} and trains "
            f"on alone: {self.reason}"
        )

    def fields(self) -> dict[str, Any]:
        """Return the event's fields for the log, without its kind."""
        return asdict(self)


KnowledgeEvent = UpdateAccepted | UpdateRejected | UpdateStoreFailed
