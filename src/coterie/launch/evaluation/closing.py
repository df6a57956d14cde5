"""Compares the best weights of a fine-tuning with the model from which it has started."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from coterie.runs.checkpoints.best_weights import BEST_FILE, comparable_since_s, read_score
from coterie.runs.comparison import Comparison, RecordScores
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import StoredEvents

START, RESULT = "the starting point", "the result"


class Closing(NamedTuple):
    """The scores before and after training, on a number of validation records."""

    before: RecordScores
    after: RecordScores
    num_records: int  # Several of them may share one score.

    @classmethod
    def logged(cls, run: Path) -> Closing | None:
        """Return what the run has evaluated, or None if it has no comparable first evaluation."""
        best = read_score(run / BEST_FILE)
        since_s = comparable_since_s(run)
        by_step = {}
        latest = None
        for event in StoredEvents(run / EVENTS_FILE):
            if event["kind"] == "record_scores" and event["time_s"] >= since_s:
                latest = event
            elif event["kind"] == "scores":
                by_step[event.get("steps")] = latest
                latest = None
        if best is None or (last := by_step.get(best.num_steps)) is None:
            return None
        first = {**last, "values": last["start"]} if "start" in last else by_step.get(0)
        if first is None or first["samples"] != last["samples"]:
            return None
        before, after = (RecordScores(each["values"], each["weights"]) for each in (first, last))
        return cls(before, after, last["samples"])

    @property
    def comparison(self) -> Comparison:
        """The two models under the names that the JSON summary has."""
        return Comparison({"before": self.before, "after": self.after})

    def describe(self, noun: str, is_held_out: bool) -> list[str]:
        """Return a table and a conclusion. `noun` says what a record is, in the plural."""
        named = Comparison({START: self.before, RESULT: self.after})
        num_skipped = len(self.after) - len(named.records(named.metrics[0]))
        records = f"{self.num_records - num_skipped:,} {'held-out' if is_held_out else 'training'}"
        if not is_held_out:
            conclusion = f"Nothing is held out, so these scores come from {records} {noun}."
        else:
            conclusion = named.conclusion(START, RESULT, f"{records} {noun}")
            is_unclear = named.verdict(START, RESULT) == "unclear"
            conclusion += " Hold out more with --validation." * is_unclear
        return [*self.comparison.table(), conclusion]
