"""Compares runs, and formats the result as cells, as lines and as JSON."""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from rich.cells import cell_len

from coterie.monitor.run_table.facts import RunFacts
from coterie.monitor.settings import Settings, compared, differing, setting_text, short_names
from coterie.runs.log.event_text import (
    BLANK,
    aligned,
    format_duration,
    format_number,
    join_some,
    printable,
)
from coterie.runs.log.shown_metrics import shown_metrics

MAX_SETTINGS = 8  # in one cell
MAX_VALUE_CHARS = 40
SETTINGS = "Settings that differ"
SETS_NOTE = (
    "Scores are ranked only within one held-out set. To compare any runs on the same data, use: "
    "coterie evaluate RUN RUN FILE"
)


@dataclass
class Row:
    """A run, and how it compares with the others."""

    name: str
    facts: RunFacts
    settings: Settings  # those that differ among the runs with its purpose
    keys: Sequence[str]  # of those settings, including the ones that this run lacks
    data: str = ""
    held_out_set: int | None = None
    rank: int | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the row as JSON values."""
        facts = self.facts
        return facts.overview.as_dict() | {
            "held_out_set": self.held_out_set,
            "rank": self.rank,
            "duration_s": facts.history.duration_s,
            "machines": facts.machines,
            "parent": facts.parent and facts.parent.model_dump(),
            "data": {
                "name": facts.data_name or None,
                "digest": facts.data_digest or None,
                "samples": facts.history.num_train,
            },
            "settings": {key: self.settings.get(key) for key in self.keys},
        }

    def cells(self) -> dict[str, str]:
        """Return the text of each column by its heading."""
        facts = self.facts
        overview = facts.overview
        parent = re.split(r"[/\\]", facts.parent.folder)[-1] if facts.parent else ""
        scores = [f"{k} {format_number(v)}" for k, v in shown_metrics(overview.scores).items()]
        if scores and not overview.are_best:
            scores = [f"{scores[0]} (last)"]
        texts = {
            "Run": self.name,
            "State": overview.state,
            "Best score": join_some(scores, ", "),
            "Held out": f"set {self.held_out_set}" if self.held_out_set else "",
            "Rank": str(self.rank or ""),
            "Duration": format_duration(facts.history.duration_s),
            "Machines": join_some(facts.machines, ", "),
            "Parent": parent,
            "Data": self.data,
            "Size": f"{overview.num_bytes / 1e6:,.1f} MB",
            "Updated": time.strftime("%Y-%m-%d %H:%M", time.localtime(overview.changed_s)),
            SETTINGS: self._settings_text(),
        }
        return {heading: printable(text) for heading, text in texts.items()}

    def numbers(self) -> dict[str, float | None]:
        """Return the values by which columns are sorted, where their texts would mislead."""
        overview = self.facts.overview
        return {
            "Best score": next(iter(shown_metrics(overview.scores).values()), None),
            "Duration": self.facts.history.duration_s,
            "Size": overview.num_bytes,
            "Updated": overview.changed_s,
        }

    def _settings_text(self) -> str:
        names = short_names(self.keys)
        earlier = self.facts.earlier_values
        texts = []
        for key in self.keys[:MAX_SETTINGS]:
            values = [*earlier.get(key, ()), self.settings.get(key)]
            steps = groupby(setting_text(key, value) for value in values)
            text = "→".join(_shortened(step) for step, _ in steps)
            texts.append(f"{names[key]}={text}")
        if num_more := len(self.keys[MAX_SETTINGS:]):
            texts.append(f"and {num_more} more")
        return " ".join(texts)


class RunTable:
    """Runs by their names, the most recently active first.

    Runs with one purpose stand together. Among them, those with one held-out set stand together
    in the order of their scores, and all others keep their order.
    """

    def __init__(self, runs: Mapping[str, RunFacts]) -> None:
        self.groups: list[list[Row]] = []
        for names in _grouped(runs, lambda name: runs[name].purpose):
            settings = {name: compared(runs[name].settings) for name in names}
            changed = {key for name in names for key in runs[name].earlier_values}
            keys = differing([runs[name].settings for name in names], changed)
            rows = [Row(name, runs[name], settings[name], keys) for name in names]
            _describe_data(rows)
            self.groups += _grouped(rows, lambda row: row.facts.held_out)
        # The oldest set is the first, so that a new run does not change the numbers.
        known = [rows for rows in self.groups if rows[0].facts.held_out]
        known.sort(key=lambda rows: min(row.facts.history.started_s for row in rows))
        for number, rows in enumerate(known, start=1):
            _rank(rows, number)

    @property
    def rows(self) -> list[Row]:
        """All rows in the order in which they are shown."""
        return [row for rows in self.groups for row in rows]

    def cells(self) -> list[dict[str, str]]:
        """Return the cells of each row, without the columns that are empty in all rows."""
        cells = [row.cells() for row in self.rows]
        used = {heading for each in cells for heading, text in each.items() if text}
        return [{k: text for k, text in each.items() if k in used} for each in cells]

    def lines(self, width: float = math.inf) -> list[str]:
        """Format the table. If it is wider than `width`, settings get their own lines."""
        cells = self.cells()
        columns = {h: [h.upper(), *(each[h] or BLANK for each in cells)] for h in cells[0]}
        texts = _joined(columns.values())
        if SETTINGS in columns and max(map(cell_len, texts)) > width:
            del columns[SETTINGS]
            below = ["", *(each[SETTINGS] and f"\n  {each[SETTINGS]}" for each in cells)]
            texts = [a + b for a, b in zip(_joined(columns.values()), below, strict=True)]
        header, *texts = texts
        lines = [header]
        for rows in self.groups:
            lines += [*texts[: len(rows)], ""]
            del texts[: len(rows)]
        return "\n".join([*lines, self.note]).rstrip().split("\n")

    @property
    def note(self) -> str:
        """A sentence for runs that have one purpose, but whose scores are not ranked together."""
        scored = [row for row in self.rows if row.facts.overview.scores]
        for rows in _grouped(scored, lambda row: row.facts.purpose):
            if len({row.held_out_set or row.name for row in rows}) > 1:
                return SETS_NOTE
        return ""


def _grouped(items: Iterable[Any], key: Callable[[Any], Hashable]) -> list[list[Any]]:
    groups = defaultdict[Hashable, list[Any]](list)
    for item in items:
        groups[key(item)].append(item)
    return [*groups.values()]


def _rank(rows: list[Row], number: int) -> None:
    """Sort the runs of one held-out set by their scores. Equal scores share a rank."""
    scores = [row.facts.best for row in rows if row.facts.best]
    for row in rows:
        row.held_out_set = number
    if len(rows) < 2 or len({score.is_lower_better for score in scores}) > 1:
        return
    costs = [score.value if score.is_lower_better else -score.value for score in scores]
    for row, cost in zip(rows, costs, strict=True):
        row.rank = 1 + sum(other < cost for other in costs)
    rows.sort(key=lambda row: row.rank or 0)


def _describe_data(rows: Sequence[Row]) -> None:
    """Name the training data of runs with one purpose, in the respects in which it differs."""
    versions = defaultdict[str, list[str]](list)
    for row in sorted(rows, key=lambda row: row.facts.history.started_s):
        digests = versions[row.facts.data_name]
        if row.facts.data_digest and row.facts.data_digest not in digests:
            digests.append(row.facts.data_digest)
    have_sizes_changed = len({row.facts.history.num_train for row in rows} - {None}) > 1
    for row in rows:
        facts = row.facts
        digests = versions[facts.data_name]
        name = _shortened(facts.data_name)
        if len(digests) > 1 and facts.data_digest:
            name += f" v{digests.index(facts.data_digest) + 1}"
        elif len(versions) == 1:
            name = ""
        has_size = have_sizes_changed and facts.history.num_train
        size = f"{facts.history.num_train:,} samples" if has_size else ""
        row.data = ", ".join(filter(None, (name, size)))


def _shortened(text: str) -> str:
    """Keep both ends of a long text, because paths often differ only at their end."""
    half = MAX_VALUE_CHARS // 2
    return text if len(text) <= MAX_VALUE_CHARS else f"{text[: half - 1]}…{text[-half:]}"


def _joined(columns: Iterable[Sequence[str]]) -> list[str]:
    return ["  ".join(row).rstrip() for row in zip(*map(aligned, columns), strict=True)]
