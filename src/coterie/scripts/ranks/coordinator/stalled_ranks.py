"""Says which ranks a run is waiting for, and limits that wait once the run is to stop."""

from __future__ import annotations

from coterie.cluster.transport.control.rank_messages import HANDLER_S
from coterie.rounds.coordinator.stalls import StallReporter, StopDeadline
from coterie.runs.log import events
from coterie.scripts.ranks.coordinator.run_state import Attempt, RanksRun

FIRST_STEP_S = 40.0  # A script imports its libraries and loads its data before that step.
STOP_TIMEOUT_S = 30.0


class StalledRanks:
    """Watches the ranks of one attempt."""

    def __init__(self, run: RanksRun) -> None:
        self._run = run
        self._deadline = StopDeadline()
        self._stalls = StallReporter(self._log)
        self._agents: dict[str, str] = {}  # by the description of a rank

    def report(self, attempt: Attempt) -> None:
        """Log where the ranks stand if steps have stopped for much longer than usual."""
        run = self._run
        step_s = FIRST_STEP_S if attempt.first_step_s is None else 0.0
        self._stalls.check(run.now_s, [attempt.stepped_s], lambda: self._awaited(attempt), step_s)

    def give_up(self, attempt: Attempt) -> bool:
        """Warn and return True if the ranks of a stopped run get no further."""
        run = self._run
        statuses = self._run.statuses.values()
        work = [attempt.stepped_s, *(p.work for each in statuses for p in each.places.values())]
        is_saving = any(each.is_settling for each in statuses)
        timeout_s = STOP_TIMEOUT_S + HANDLER_S * run.progress.has_handler
        if not self._deadline.has_passed(run.now_s, work, is_saving, attempt.step_s, timeout_s):
            return False
        run.outbox.log(events.RunWarning(text=self._deadline.explain(self._awaited(attempt))))
        return True

    def _awaited(self, attempt: Attempt) -> dict[str, str]:
        """Return the current line of each rank that holds up the others, or of all if unknown."""
        places = dict[str, str]()
        awaited = dict[str, str]()
        for name, ranks in attempt.ranks.items():
            status = self._run.statuses.get(name)
            for rank in sorted({*ranks} - attempt.exits.keys()):
                place = status and status.places.get(rank)
                label = f"rank {rank} on {name}"
                places[label] = place.where if place else ""
                self._agents[label] = name
                if not (place and place.is_waiting):
                    awaited[label] = places[label]
        return awaited or places

    def _log(self, event: events.Record) -> None:
        if isinstance(event, events.Waiting):
            event.members = sorted({self._agents[each] for each in event.members})
        self._run.outbox.log(event)
