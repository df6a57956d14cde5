"""Announces that a script starts again in another mode, and hides the lines that it repeats."""

from __future__ import annotations

from collections import Counter

from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.config.job import Job
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.runs.log import events

MAX_EARLY_LINES = 10_000  # A queued script may print for days without sharing a step.


def relaunch_event(job: Job, request: Relaunch) -> events.ScriptMode:
    """Say why the script starts again, given the job with which it does."""
    how = "real ranks" if job.has_real_ranks else "shared batches"
    how = "one real rank" if request.is_alone else how
    return events.ScriptMode(text=f"{request.reason} It starts again with {how}.", is_relaunch=True)


class EarlyOutput:
    """Keeps a script that starts again in another mode from showing its first lines twice."""

    def __init__(self) -> None:
        self._shown = Counter[str]()
        self._expected = Counter[str]()

    def restart(self) -> None:
        """Expect every line so far once more."""
        self._expected = self._shown.copy()

    def remove_repeats(self, outbox: Outbox) -> None:
        """Remove the lines that an earlier start has shown."""
        outbox.events[:] = [
            (kind, fields)
            for kind, fields in outbox.events
            if kind != events.ScriptOutput.kind or self._is_new(fields["text"])
        ]

    def _is_new(self, line: str) -> bool:
        if self._expected[line]:
            self._expected[line] -= 1
            return False
        if len(self._shown) < MAX_EARLY_LINES:
            self._shown[line] += 1
        return True
