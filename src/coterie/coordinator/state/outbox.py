"""The actions that a coordinator asks its engine to perform."""

from __future__ import annotations

from typing import Any

from coterie.runs.checkpoint_writer import CheckpointData
from coterie.runs.events import Offence, Record, RunWarning
from coterie.runs.file_data import FileData
from coterie.transport.control import messages


class Outbox:
    """Messages, events, files and evictions, which the engine carries out and then clears.

    >>> outbox = Outbox()
    >>> outbox.log(RunWarning(text="slow disk"))
    >>> outbox.events
    [('warning', {'text': 'slow disk'})]
    """

    def __init__(self) -> None:
        self.messages: list[tuple[str, messages.WireMessage]] = []  # with the recipient's name
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.checkpoints: list[CheckpointData] = []
        self.best_weights: list[tuple[str, FileData]] = []  # with the names of their files
        self.evicted: list[str] = []  # agents whose processes are to be ended
        self._logged_warnings: set[str] = set()

    def send(self, name: str, message: messages.WireMessage) -> None:
        """Send a message to one agent."""
        self.messages.append((name, message))

    def log(self, event: Record) -> None:
        """Add an event for the run's log."""
        self.events.append((event.kind, event.fields()))

    def log_problem(self, message: messages.Rejection | messages.DataWarning) -> None:
        """Log a rejected contribution, or a data warning unless it was logged before."""
        if isinstance(message, messages.Rejection):
            self.log(Offence(member=message.member, reason=message.reason))
        elif message.text not in self._logged_warnings:
            self._logged_warnings.add(message.text)
            self.log(RunWarning(text=message.text))

    def clear(self) -> None:
        """Empty the outbox after the engine has carried it out."""
        for done in (self.messages, self.events, self.evicted):
            done.clear()
        self.checkpoints.clear()
        self.best_weights.clear()
