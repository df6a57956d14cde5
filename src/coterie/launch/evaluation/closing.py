"""Compares the best weights of a fine-tuning with the model from which it has started."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any, NamedTuple

from coterie.config.language_model import LanguageModelSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints.best_weights import BEST_FILE, comparable_since_s, read_score
from coterie.runs.checkpoints.outperformed import mark_outperformed, outperformed_step
from coterie.runs.comparison import Comparison, RecordScores, count_records
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import WARNING_PREFIX, StoredEvents
from coterie.runs.verdict import BASE_MODEL_MARGIN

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
        start: dict[str, Any] = {}  # Only the agent that evaluated first knows it.
        for event in StoredEvents(run / EVENTS_FILE):
            if event["kind"] == "record_scores" and event["time_s"] >= since_s:
                start = event if "start" in event else start
                latest = start | event if start.get("weights") == event["weights"] else event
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
        kind = "held-out" if is_held_out else "training"
        records = count_records(self.num_records - num_skipped, f"{kind} {noun}")
        if not is_held_out:
            conclusion = f"Nothing is held out, so these scores come from {records}."
        else:
            conclusion = named.conclusion(START, RESULT, records)
            is_unclear = named.verdict(START, RESULT) == "unclear"
            conclusion += " Hold out more with --validation." * is_unclear
        return [*self.comparison.table(), conclusion]


def withhold_if_worse(closing: Closing, run: Path) -> list[str]:
    """Mark the best weights if their starting point is better, and return a line that says so.

    Agents that train all weights keep no copy of the initial ones, so their run cannot decide this.
    """
    before, after = (each.means()[TEST_LOSS] for each in (closing.before, closing.after))
    best = read_score(run / BEST_FILE)
    is_worse = after > before and not math.isclose(after, before, rel_tol=BASE_MODEL_MARGIN)
    if (
        not is_worse
        or best is None
        or best.metric != TEST_LOSS
        or outperformed_step(run / BEST_FILE)
    ):
        return []
    mark_outperformed(run / BEST_FILE, is_outperformed=True)
    return [
        "",
        f"{WARNING_PREFIX}The model is no better than the base model: its `{TEST_LOSS}` is "
        f"{after:.4g}, against {before:.4g}, so the run does not deliver it.",
    ]


def closing_report(
    spec: LanguageModelSpec, root: str, run: Path, measured: Closing | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Return fields for the JSON summary, and lines with the comparison or the command for it."""
    if (closing := measured or Closing.logged(run)) is None:
        start = _from_here(spec.adapter or spec.model, root)
        data = _from_here(spec.validation, root) if isinstance(spec.validation, str) else "FILE"
        command = f"coterie evaluate {shell_words(start, run, data)}"
        return {}, [f"To compare the result with its starting point, run: {command}"]
    noun = "pairs" if spec.dpo else "prompts" if spec.online else "examples"
    lines = closing.describe(noun, is_held_out=spec.validation != 0)
    return {"comparison": closing.comparison.to_json()}, lines


def _from_here(name: str, root: str) -> str:
    """Return a job's name for a model or a file in a form that this working directory can use."""
    path = Path(root, name)
    return str(path) if path.exists() and path.resolve() != Path(name).resolve() else name
