"""Formats a run for `coterie logs`: its events, and the output of its agents and coordinator."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.monitor.run_view import END_EVENT, START_EVENTS
from coterie.monitor.screen import plain_lines
from coterie.monitor.screen_state import ScreenState
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log import event_log
from coterie.runs.log.event_text import Event, text_of
from coterie.runs.log.process_logs import LogLine, LogReader, list_log_names

UNPRINTED_KINDS = frozenset({"block", "books", "committed", "pace", "work"})  # the frequent ones


@dataclass(frozen=True)
class RunTranscript:
    """The events of a run as text, and the output of its processes.

    >>> RunTranscript((), (LogLine("pi", "loading data"),)).lines()
    ['pi: loading data']
    """

    event_lines: tuple[str, ...]
    output_lines: tuple[LogLine, ...]

    def lines(self) -> list[str]:
        """Return all lines, with the events first."""
        return [*self.event_lines, *map(str, self.output_lines)]

    def as_dict(self) -> dict[str, Any]:
        return {
            "events": list(self.event_lines),
            "said": [asdict(line) for line in self.output_lines],
        }


def read_transcript(run_folder: Path, agent_name: str | None = None) -> RunTranscript:
    """Read all lines so far, or only those of one agent."""
    _check_agent_name(run_folder, agent_name)
    formatter = _EventFormatter(agent_name)
    event_lines = [
        line
        for event in event_log.StoredEvents(run_folder / EVENTS_FILE, UNPRINTED_KINDS)
        for line in formatter.lines(event)
    ]
    return RunTranscript(
        tuple(event_lines), tuple(LogReader(run_folder, agent_name).read_new_lines())
    )


def follow(
    run_folder: Path, agent_name: str | None = None, sleep: Callable[[float], None] = time.sleep
) -> Iterator[str]:
    """Yield the lines of a run as they are written, until the run ends."""
    _check_agent_name(run_folder, agent_name)
    formatter = _EventFormatter(agent_name)
    output_reader = LogReader(run_folder, agent_name)
    new_output: list[LogLine] = []

    def read_and_sleep(seconds: float) -> None:
        new_output.extend(output_reader.read_new_lines())
        sleep(seconds)

    for event in event_log.follow(
        run_folder / EVENTS_FILE, lambda: formatter.is_over, read_and_sleep
    ):
        yield from map(str, new_output)
        new_output.clear()
        yield from formatter.lines(event)
    yield from map(str, [*new_output, *output_reader.read_new_lines()])


class _EventFormatter:
    """Formats events in order, because some lines depend on earlier events."""

    def __init__(self, agent_name: str | None) -> None:
        self._agent_name = agent_name
        self._screen_state = ScreenState()
        self.is_over = False

    def lines(self, event: Event) -> list[str]:
        """Return the lines of the next event, or none if it belongs to another agent."""
        kind = text_of(event, "kind")
        self.is_over = kind == END_EVENT or (self.is_over and kind not in START_EVENTS)
        self._screen_state = self._screen_state.after(event)
        if self._agent_name not in (None, text_of(event, "member")):
            return []
        return plain_lines(self._screen_state, event)


def _check_agent_name(run_folder: Path, agent_name: str | None) -> None:
    """Raise JobError if the run has no agent of this name."""
    events = event_log.StoredEvents(run_folder / EVENTS_FILE)
    if agent_name is None:
        return
    members = {text_of(event, "member") for event in events} - {""}
    known = sorted(members | set(list_log_names(run_folder)))
    if agent_name not in known:
        raise JobError(
            f"{run_folder.name} has no agent named {agent_name!r}. Its agents are: "
            f"{', '.join(known) or 'none yet'}."
        )
