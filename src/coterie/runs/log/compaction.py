"""Decides what remains of the older part of a long event log.

Frequent events are merged within windows, which get wider as the run gets longer. A log therefore
never has many more of them than after an hour, and its readers need no index. All other events,
and all that precede the first run in the current format, are kept byte for byte.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, NamedTuple

from coterie.runs.log.committed import is_continued_by, merge_committed

FORMAT_VERSION = 6
MAX_PROGRESS = 7300  # A log with more `progress` events, which take an hour, is compacted.
RECENT_PROGRESS = 1800  # The events of these last 15 minutes stay as they are.
MAX_WINDOWS = 2000

Event = dict[str, Any]

# The kinds that are merged for each agent. Fields without a rule get their last value.
_SUMS = dict.fromkeys(("num_samples", "num_steps", "compute_s", "exchange_s", "cpu_s"), "sum")
MERGE_RULES: dict[str, dict[str, str]] = {
    "progress": {"loss": "mean"},
    "work": _SUMS
    | dict.fromkeys(("padding_s", "input_s", "transfer_s", "sync_s", "excess_cost"), "sum"),
    "pace": dict.fromkeys(("batch", "step_s", "meeting_s"), "mean"),
    "memory": {"used_bytes": "max"},
    "checkpoint": {"seconds": "mean", "pause_s": "mean"},
    "script_progress": {},
}
WINDOW_ENDS = frozenset({"run", "coordinator", "takeover", "decision", "stopped", ""})
ROUND_READERS = frozenset({"epoch", "scores"})  # Their readers count the earlier rounds.

_LINE_START = re.compile(rb'{"seq": (\d+), "time_s": [^,]+, "kind": "(\w+)"')


def seq_and_kind(line: bytes) -> tuple[int, str]:
    """Read the start of a line without parsing it. A line of another form gives (-1, "")."""
    found = _LINE_START.match(line)
    return (int(found[1]), found[2].decode()) if found else (-1, "")


class Extent(NamedTuple):
    """The part of a log that is compacted, as values of `seq`."""

    start: int
    stop: int
    ledger_stop: int  # A restarted coordinator replays the sample ledger from here.


def find_extent(lines: Iterable[bytes]) -> Extent | None:
    """Return the part of a log to compact, or None if the log is short enough."""
    start = None
    progress: list[int] = []
    ledgers: list[int] = []
    last_block = -1
    for line in lines:
        seq, kind = seq_and_kind(line)
        if kind == "run":
            if start is None and json.loads(line).get("format_version") == FORMAT_VERSION:
                start = seq
            ledgers = [seq]
            last_block = -1
        elif kind == "progress" and start is not None:
            progress.append(seq)
        elif kind == "books":
            ledgers.append(seq)
        elif kind == "block":
            last_block = seq
    if start is None or len(progress) <= MAX_PROGRESS:
        return None
    stop = progress[-RECENT_PROGRESS]
    if len(ledgers) == 1 and last_block < 0:  # This kind of run has no ledger.
        return Extent(start, stop, stop)
    earlier = (seq for seq in ledgers if seq <= min(stop, last_block))
    return Extent(start, stop, max(earlier, default=start))


def compact(lines: Iterable[bytes], extent: Extent) -> Iterator[bytes]:
    """Yield the lines of the compacted log."""
    # With a power of two, the windows of a later compaction consist of whole earlier ones.
    shift = ((extent.stop - extent.start) // MAX_WINDOWS).bit_length()
    window = _Window()
    for line in lines:
        seq, kind = seq_and_kind(line)
        if kind in WINDOW_ENDS or seq >> shift != window.number or seq >= extent.stop:
            yield from window.lines()
            window = _Window(seq >> shift)
        if not extent.start <= seq < extent.stop:
            yield line
        elif kind not in ("block", "books") or seq >= extent.ledger_stop:
            is_settled = kind == "committed" and seq < extent.ledger_stop
            window.add(line, kind, is_merged=is_settled or kind in MERGE_RULES)
    yield from window.lines()


@dataclass
class _Window:
    """Consecutive lines. A group of merged events takes the place of its last one."""

    number: int = -1
    entries: dict[int, bytes | list[Event]] = field(default_factory=dict)
    open_groups: dict[tuple[str, str], int] = field(default_factory=dict)  # keys of `entries`
    num_added: int = 0

    def add(self, line: bytes, kind: str, is_merged: bool) -> None:
        self.num_added += 1
        if not is_merged:
            self.entries[self.num_added] = line
            if kind in ROUND_READERS:
                self.open_groups.pop(("committed", ""), None)
            return
        event = json.loads(line.decode())
        key = (kind, event.get("member", ""))
        group = list[Event]()
        earlier = self.entries.get(at := self.open_groups.get(key, 0))
        if isinstance(earlier, list) and (
            kind != "committed" or is_continued_by(earlier[-1], event)
        ):
            group = earlier
            del self.entries[at]
        group.append(event)
        self.entries[self.num_added], self.open_groups[key] = group, self.num_added

    def lines(self) -> Iterator[bytes]:
        for entry in self.entries.values():
            if isinstance(entry, bytes):
                yield entry
            else:
                yield json.dumps(_merge(entry), allow_nan=False).encode() + b"\n"


def _merge(events: Sequence[Event]) -> Event:
    first, last = events[0], events[-1]
    if len(events) == 1:
        return last
    merged = last | {"merged": sum(event.get("merged", 1) for event in events)}
    if last["kind"] == "committed":
        merged |= {"first_round": first["first_round"]} if "first_round" in first else {}
        return merged | merge_committed(events)
    for name, rule in MERGE_RULES[last["kind"]].items():
        if known := [event for event in events if event.get(name) is not None]:
            values = [event[name] for event in known]
            merged[name] = _COMBINE[rule](values, [event.get("merged", 1) for event in known])
    return merged


_COMBINE: dict[str, Callable[[list[float], list[int]], float]] = {
    "sum": lambda values, counts: sum(values),
    "max": lambda values, counts: max(values),
    "mean": fmean,
}
