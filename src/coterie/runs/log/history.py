"""Reads what a log says about all starts of a run: its duration, its agents and its changes."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coterie.runs.log.event_text import Event, mapping_of, number_of, text_of

CHUNK_BYTES = 1 << 20
# Searching for the few events that matter is many times faster than reading every line.
_WANTED = re.compile(rb'"kind": ?"(?:run|stopped|agent|task|changed|compared)"')


@dataclass
class RunHistory:
    """A summary of a log. Damaged lines are skipped."""

    started_s: float = 0.0  # the Unix time of the first start
    num_train: int | None = None
    num_agents: int = 0  # of the last start
    agents: dict[str, bool] = field(default_factory=dict)  # whether each one has become ready
    earlier_values: dict[str, list[Any]] = field(default_factory=dict)  # of settings, oldest first
    _ended_s: float = 0.0  # the duration of the starts that have ended
    _began_s: float | None = None  # the Unix time of a start that has not ended
    _num_bytes: int = 0
    _last_line: bytes = b""

    @property
    def duration_s(self) -> float:
        """The time for which commands have run, without the breaks before resumes."""
        return self._ended_s + self._open_s(_parse(self._last_line))

    def caught_up(self, log: Path) -> RunHistory:
        """Read the events that are new. If the log was replaced, return a new history."""
        with log.open("rb") as file:
            file.seek(self._num_bytes - len(self._last_line))
            if file.read(len(self._last_line)) != self._last_line:
                return RunHistory().caught_up(log)
            while (chunk := file.read(CHUNK_BYTES) + file.readline()).endswith(b"\n"):
                self._add_lines(chunk)
            if b"\n" in chunk:  # The writer may still complete or replace the last line.
                self._add_lines(chunk[: chunk.rfind(b"\n") + 1])
        return self

    def _add_lines(self, chunk: bytes) -> None:
        starts = {chunk.rfind(b"\n", 0, found.start()) + 1 for found in _WANTED.finditer(chunk)}
        for start in sorted(starts):
            before = _line_before(chunk, start) if start else self._last_line
            self._add(_parse(chunk[start : chunk.index(b"\n", start)]), before)
        self._num_bytes += len(chunk)
        self._last_line = _line_before(chunk, len(chunk))

    def _add(self, event: Event, line_before: bytes) -> None:
        match event.get("kind"):
            case "run":
                self._ended_s += self._open_s(_parse(line_before))  # That start was killed.
                time_s = number_of(event, "time_s") or 0.0
                self.started_s = self.started_s or time_s
                self._began_s = time_s - (number_of(event, "prepared_s") or 0.0)
                self.num_agents = int(number_of(event, "agents") or 0)
            case "stopped":
                self._ended_s += self._open_s(event)
                self._began_s = None
            case "compared":  # This follows the end of the run.
                self._ended_s += number_of(event, "seconds") or 0.0
            case "agent" if event.get("state") in ("joined", "ready"):
                name = text_of(event, "member")
                self.agents[name] = self.agents.get(name, False) or event["state"] == "ready"
            case "changed":
                for key, values in mapping_of(event, "settings").items():
                    if isinstance(values, list):
                        self.earlier_values.setdefault(key, []).extend(values[:1])
        if num_train := number_of(event, "num_train"):
            self.num_train = int(num_train)

    def _open_s(self, last: Event) -> float:
        if self._began_s is None:
            return 0.0
        return max(0.0, (number_of(last, "time_s") or 0.0) - self._began_s)


def _line_before(chunk: bytes, end: int) -> bytes:
    return chunk[chunk.rfind(b"\n", 0, end - 1) + 1 : end]


def _parse(line: bytes) -> Event:
    try:
        event = json.loads(line)
    except ValueError:
        return {}
    return event if isinstance(event, dict) else {}
