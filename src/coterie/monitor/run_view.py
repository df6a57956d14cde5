"""The view of `coterie top`, which adds the recent speed of each agent to a run's screen."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from coterie.errors import StrategyError, format_size
from coterie.monitor.screen import agents_table, figures_table, render_screen
from coterie.monitor.screen_state import GONE_STATES, MAX_EVENT_ROWS, ScreenState
from coterie.runs.log.event_log import StoredEvents, follow
from coterie.runs.log.event_text import (
    BLANK,
    Event,
    format_duration,
    format_number,
    json_numbers,
    mapping_of,
    number_of,
    text_of,
    texts_of,
)
from coterie.sync.parser import parse
from coterie.types import Layout

DECAY_FACTOR = 0.9  # The weight that earlier work keeps at each new report.
MAX_PROGRESS_MARKS = 20  # Rounds are counted over this many events, or about ten seconds.
# The view depends only on the last events of these kinds.
PASSING_KINDS = frozenset({"block", "checkpoint", "committed", "epoch", "pace", "said"})
START_EVENTS = frozenset({"run", "coordinator"})
END_EVENT = "stopped"


@dataclass(frozen=True)
class RecentWork:
    """Exponentially decaying sums of an agent's work reports.

    >>> RecentWork().after({"num_samples": 9, "compute_s": 0.3, "exchange_s": 0.1}).waiting_fraction
    0.25
    """

    num_samples: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    paused_s: float = 0.0  # The total time paused for changes of the group.
    num_lost: int = 0  # How often the agent was lost or suspected.

    def after(self, event: Event) -> RecentWork:
        """Return the sums after another report."""
        totals = {
            name: DECAY_FACTOR * getattr(self, name) + (number_of(event, name) or 0.0)
            for name in ("num_samples", "compute_s", "exchange_s")
        }
        return replace(self, **totals)

    @property
    def per_s(self) -> float | None:
        """Samples per second including synchronisation, or None before the first report."""
        spent_s = self.compute_s + self.exchange_s
        return self.num_samples / spent_s if spent_s else None

    @property
    def waiting_fraction(self) -> float | None:
        """The fraction of time spent synchronising or waiting."""
        spent_s = self.compute_s + self.exchange_s
        return self.exchange_s / spent_s if spent_s else None


@dataclass(frozen=True)
class RunView:
    """The state of a run, computed from its events.

    >>> view = RunView()
    >>> for second in range(3):
    ...     view = view.after({"kind": "progress", "time_s": second, "round": 5 * second})
    >>> view.rounds_per_s
    5.0
    """

    screen_state: ScreenState = field(default_factory=ScreenState)
    work_by_agent: Mapping[str, RecentWork] = field(default_factory=dict)
    progress_marks: tuple[tuple[float, float], ...] = ()  # seconds, rounds

    def after(self, event: Event) -> RunView:
        """Return the view after another event. A `run` event starts a new view."""
        kind = text_of(event, "kind")
        before = RunView() if kind == "run" else self
        return RunView(
            before.screen_state.after(event),
            {**before.work_by_agent, **_updated_work(before.work_by_agent, event)},
            (*before.progress_marks, *_progress_mark(event))[-MAX_PROGRESS_MARKS:],
        )

    @property
    def is_over(self) -> bool:
        """Whether the run has ended and was not resumed."""
        latest = self.screen_state.latest_events
        begun = [number_of(latest[kind], "seq") or 0 for kind in START_EVENTS if kind in latest]
        return END_EVENT in latest and (number_of(latest[END_EVENT], "seq") or 0) >= max(
            begun, default=0
        )

    @property
    def rounds_per_s(self) -> float | None:
        """Recent rounds per second."""
        if len(self.progress_marks) < 2:
            return None
        (first_s, first), *_, (last_s, last) = self.progress_marks
        return (last - first) / (last_s - first_s) if last_s > first_s else None

    @property
    def strategy(self) -> str:
        """The strategy of the current plan, or "" if there is none."""
        return text_of(mapping_of(self.screen_state.latest_event("decision"), "chosen"), "strategy")

    @property
    def message_bytes(self) -> int | None:
        """The bytes that an agent sends per synchronisation, or None if unknown."""
        return contribution_bytes(self.strategy, self.screen_state.latest_event("layout"))

    def as_dict(self) -> dict[str, Any]:
        """Return the view as JSON data."""
        screen_state = self.screen_state
        progress = self.screen_state.latest_event("progress")
        agents = {
            name: {
                "state": member.activity,
                "share": member.share,
                "alone_per_s": member.solo_per_s,
                "per_s": self.work_by_agent.get(name, RecentWork()).per_s,
                "waiting": self.work_by_agent.get(name, RecentWork()).waiting_fraction,
                "paused_s": self.work_by_agent.get(name, RecentWork()).paused_s,
                "lost": self.work_by_agent.get(name, RecentWork()).num_lost,
            }
            for name, member in screen_state.members.items()
        }
        return {
            "name": text_of(screen_state.latest_event("run"), "name"),
            "over": self.is_over,
            "strategy": self.strategy,
            "rounds": number_of(progress, "round"),
            "rounds_per_s": self.rounds_per_s,
            "per_s": number_of(progress, "per_s"),
            "loss": number_of(progress, "loss"),
            "fraction": number_of(progress, "fraction"),
            "metrics": json_numbers(screen_state.metrics),
            "message_bytes": self.message_bytes,
            "agents": agents,
            "serving": dict(screen_state.latest_event("serving")),
            "events": [f"{line.label}: {line.text}" for line in screen_state.recent_lines],
        }


def contribution_bytes(strategy: str, layout: Event) -> int | None:
    """Return the bytes that an agent sends per round for a `layout` event, or None if unknown."""
    names = texts_of(layout, "names")
    shapes = layout.get("shapes") or ()
    try:
        return parse(strategy).num_bytes(Layout(tuple(names), tuple(map(tuple, shapes))))
    except StrategyError, ValueError, TypeError:
        return None  # There is no plan yet, or the strategy is from another release.


def _updated_work(
    work_by_agent: Mapping[str, RecentWork], event: Event
) -> Mapping[str, RecentWork]:
    """Return the new sums of the agent that an event reports on, if any."""
    name = text_of(event, "member")
    before = work_by_agent.get(name, RecentWork())
    match text_of(event, "kind"), text_of(event, "state"):
        case "work", _:
            return {name: before.after(event)}
        case "pause", _:
            paused_s = before.paused_s + (number_of(event, "seconds") or 0.0)
            return {name: replace(before, paused_s=paused_s)}
        case "agent", "lost" | "suspected":
            return {name: replace(before, num_lost=before.num_lost + 1)}
    return {}


def _progress_mark(event: Event) -> Iterator[tuple[float, float]]:
    time_s = number_of(event, "time_s")
    rounds = number_of(event, "round")
    if event.get("kind") == "progress" and time_s is not None and rounds is not None:
        yield time_s, rounds


def render_run(view: RunView, width: int) -> RenderableType:
    """Render the run's screen with the work of its agents below it, `width` columns wide."""
    state = view.screen_state
    parts = [render_screen(state, width)]
    if state.members and state.latest_event("summary"):  # The screen then shows only the summary.
        parts += [Text(), agents_table(state, width)]
    if view.work_by_agent and "url" not in state.latest_event("run"):  # Servers have a URL.
        parts += [Text(), synchronization_text(view), Text(), work_table(view)]
    return Group(*parts)


def synchronization_text(view: RunView) -> Text:
    """Describe how often the agents synchronise, and how much each one sends."""
    texts = [
        f"{format_number(number_of(view.screen_state.latest_event('progress'), 'round'))} rounds",
        f"{format_number(view.rounds_per_s)} rounds/s",
    ]
    if sent_bytes := view.message_bytes:
        texts.append(f"{format_size(sent_bytes, 'MB')} per agent and round")
    return Text("   ".join(texts))


def work_table(view: RunView) -> Table:
    """Render each agent's speed, waiting time, pauses and failures."""
    present = [name for name, m in view.screen_state.members.items() if m.state not in GONE_STATES]
    rows = [
        [
            name,
            format_number(work.per_s),
            BLANK if work.waiting_fraction is None else f"{work.waiting_fraction:.0%}",
            format_duration(work.paused_s or None),
            format_number(work.num_lost or None),
        ]
        for name in present
        for work in [view.work_by_agent.get(name, RecentWork())]
    ]
    return figures_table(("agent",), ("samples/s", "waiting", "paused", "lost"), rows)


def read_run_view(path: Path) -> RunView:
    """Return the view after all events of a log."""
    view = RunView()
    for event in StoredEvents(path, PASSING_KINDS, keep_last=MAX_EVENT_ROWS):
        view = view.after(event)
    return view


class LiveRunView:
    """Redraws a run four times a second while following its log."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._view = RunView()

    def watch(self, console: Console) -> None:
        """Draw until the run ends or Ctrl-C is pressed, and leave the last view on the terminal."""
        self._view = read_run_view(self._path) if self._path.exists() else RunView()
        latest = self._view.screen_state.latest_events.values()
        next_seq = max((event["seq"] + 1 for event in latest), default=0)
        with Live(console=console, get_renderable=lambda: render_run(self._view, console.width)):
            for event in follow(self._path, lambda: self._view.is_over, first_seq=next_seq):
                self._view = self._view.after(event)
