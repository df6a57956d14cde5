"""Shows a run in the terminal, either as a live screen or as plain log lines."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Sequence
from typing import IO, Protocol

from rich import box
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from coterie.monitor.screen_state import FINAL_LABELS, STYLES, ScreenState
from coterie.monitor.summary_table import load_lines, summary_rows
from coterie.runs.limits import BUDGET_KEYS
from coterie.runs.log.event_text import (
    BLANK,
    Event,
    EventLine,
    describe_alternative,
    describe_decision,
    describe_event,
    describe_version,
    format_duration,
    format_number,
    mapping_of,
    metrics_of,
    number_of,
    numbers_of,
    printable,
    text_of,
    texts_of,
)
from coterie.runs.log.shown_metrics import shown_metrics

FREQUENT_KINDS = ("progress", "best", "serving")  # Plain output prints these only at intervals.
INTERVAL_FRACTION = 0.2
MAX_INTERVAL_S = 600.0
# The planner's measurements, which only `coterie logs` prints.
DETAIL_KINDS = frozenset({"link", "measured", "outcome", "term", "window"})
BAR_INTERVAL_S = 10.0  # between the states of a script's progress bar in plain output
OUTPUT_DELAY_S = 0.1
# The planners use these words in their reasons for leaving an agent out.
UNUSED_AGENT_PHRASES = (" left out: ", " would not make it faster")
MAX_ROWS = 12  # A table counts the rest.
WIDE_COLUMNS = 100  # From this width on, batch sizes are also drawn as bars.
BASELINE_TEXTS = {"solo": "timing each agent alone", "equal": "timing equal batch sizes"}
LOSS_METRIC = "test_loss"


def position(state: ScreenState) -> list[str]:
    """Describe how far the run is in epochs, time and steps, each with its limit if it has one.

    >>> run = {"kind": "run", "until": {"epochs": 1, "minutes": 1.2}}
    >>> position(ScreenState().after(run).after({"kind": "progress", "epochs": 0, "steps": 5}))
    ['epoch 1/1', '0:00 of 1:12', 'step 5']
    """
    run = state.latest_event("run")
    progress = state.latest_event("progress")
    until = numbers_of(run, "until")

    def counter(word: str, value: float | None) -> str:
        limit = until.get(f"{word}s")
        if limit is None:
            return "" if value is None else f"{word} {value:,.10g}"
        value = min(value or 0, limit) if word == "epoch" else value or 0
        return f"{word} {value:,.10g}/{limit:,.10g}"

    epochs = number_of(progress, "epochs")
    clock = ""
    if "minutes" in until:
        elapsed_s = number_of(progress, "elapsed_s") or 0.0
        clock = f"{_format_clock(elapsed_s)} of {_format_clock(60 * until['minutes'])}"
    if "guests" in run:
        texts = [counter("round", number_of(progress, "round")), clock]
    else:
        epoch = counter("epoch", None if epochs is None else max(1, math.ceil(epochs)))
        texts = [epoch, clock, counter("step", number_of(progress, "steps"))]
    return [text for text in texts if text]


def _format_clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return (
        f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"
    )


def loss_and_metrics(state: ScreenState) -> list[str]:
    """Describe the training loss and the latest metrics, with the targets that end the run."""
    until = shown_metrics(numbers_of(state.latest_event("run"), "until"))
    loss = number_of(state.latest_event("progress"), "loss")
    texts = [] if loss is None else [f"loss {format_number(loss)}"]
    if (reward := number_of(state.latest_event("responses"), "reward")) is not None:
        texts.append(f"train reward {format_number(reward)}")
    for name, value in shown_metrics(state.metrics).items():
        if name.startswith("reward_") and "reward" in state.metrics and name not in until:
            continue  # A line has no room for each of several rewards. The summary lists them.
        target = f" (target {format_number(until[name])})" if name in until else ""
        texts.append(f"{name} {format_number(value)}{target}")
    return texts


def speed(state: ScreenState) -> list[str]:
    """Describe the speed and the time left.

    >>> speed(ScreenState().after({"kind": "progress", "per_s": 900, "eta_s": 12}))
    ['900 samples/s', '12.0 s left']
    >>> state = ScreenState().after({"kind": "signature", "tokens_per_sample": 60.5})
    >>> speed(state.after({"kind": "progress", "per_s": 2}))
    ['121 tokens/s']
    """
    progress = state.latest_event("progress")
    per_s = number_of(progress, "per_s")
    eta_s = number_of(progress, "eta_s")
    num_tokens = number_of(state.latest_event("signature"), "tokens_per_sample")
    unit = "tokens" if num_tokens else "samples"
    texts = [f"{format_number(per_s * (num_tokens or 1))} {unit}/s"] if per_s else []
    if baseline := BASELINE_TEXTS.get(text_of(progress, "arm")):
        texts.append(baseline)
    if eta_s and "stopped" not in state.latest_events:
        may_end_sooner = numbers_of(state.latest_event("run"), "until").keys() - BUDGET_KEYS
        texts.append(f"{'at most ' if may_end_sooner else ''}{format_duration(eta_s)} left")
    return texts


def efficiency(progress: Event) -> list[str]:
    """Compare the speed with the sum of the agents' own speeds, and with equal batch sizes.

    >>> efficiency({"per_s": 900, "ideal_per_s": 1000, "vs_equal": 1.8})
    ['90% of ideal', '1.80x the speed of equal batch sizes (measured)']
    """
    per_s = number_of(progress, "per_s")
    ideal_per_s = number_of(progress, "ideal_per_s")
    texts = [f"{per_s / ideal_per_s:.0%} of ideal"] if per_s and ideal_per_s else []
    for name, source in (("vs_equal", "measured"), ("predicted_vs_equal", "predicted")):
        if (ratio := number_of(progress, name)) and progress.get("arm") not in BASELINE_TEXTS:
            return [*texts, f"{ratio:.2f}x the speed of equal batch sizes ({source})"]
    return texts


def explain_decision(decision: Event) -> list[tuple[str, str]]:
    """Return the labelled rows that compare a plan with another, and say why agents are unused."""
    rows = []
    if alternative := describe_alternative(decision):
        rows.append(("why", alternative))
        if len(numbers_of(mapping_of(decision, "chosen"), "shares")) == 1:
            return rows  # The alternative already is a plan with the other agents.
    for reason in texts_of(decision, "reasons"):
        if any(phrase in reason for phrase in UNUSED_AGENT_PHRASES):
            rows.append(("not used", reason))
    return rows


def plain_lines(state: ScreenState, event: Event) -> list[str]:
    """Format an event as lines of time, label and text. `state` must already include the event.

    >>> event = {"kind": "warning", "time_s": 3.5, "text": "the disk is nearly full"}
    >>> plain_lines(ScreenState().after({"kind": "run", "time_s": 1.0}), event)
    ['    2.5 s  warning     the disk is nearly full']
    """
    kind = text_of(event, "kind")
    line = describe_event(event)
    rows = [(line.label, line.text)] if line else []
    if kind == "decision":
        rows += explain_decision(event)
    elif kind == "progress":
        rows = [(kind, ", ".join([*position(state), *loss_and_metrics(state), *speed(state)]))]
    elif kind == "serving":
        rows = [(kind, describe_serving(event))]
    elif kind == "summary":
        rows = summary_rows(event, state.is_resumed)
    elapsed = state.elapsed_text(number_of(event, "time_s") or 0.0)
    return [f"{elapsed:>9}  {label:<10}  {text}" for label, text in rows]


def render_screen(state: ScreenState, width: int) -> RenderableType:
    """Render the whole screen, `width` columns wide. A finished run shows its summary."""
    run = state.latest_event("run")
    summary = state.latest_event("summary")
    parts: list[RenderableType] = []
    lines = state.recent_lines
    if "url" in run:
        parts.append(serving_view(run, state.latest_event("serving")))
    else:
        run_line = describe_event(run)
        title = Text(run_line.text if run_line else "Waiting for the run to start", style="dim")
        title.stylize("bold not dim", 0, len(text_of(run, "name")))
        rows = summary_rows(summary, state.is_resumed)
        parts.append(Group(title, _labelled(rows) if summary else progress_table(state, width)))
        if tasks := mapping_of(state.latest_event("progress"), "pupils"):
            parts.append(students_table(tasks))
        if summary:
            final_lines = (line for line in lines if line.label in FINAL_LABELS)
            lines = (*state.earlier_warnings, *final_lines)
        elif state.members:
            parts.append(agents_table(state, width))
    if lines:
        parts.append(events_table(state, lines))
    return Group(*(each for part in parts for each in (Text(), part)))


def progress_table(state: ScreenState, width: int) -> Table:
    """Render the progress, the loss and metrics, the speed, and the current plan."""
    progress = state.latest_event("progress")
    decision = state.latest_event("decision")
    where: RenderableType = Text(", ".join(position(state)) if progress else "starting")
    if (fraction := number_of(progress, "fraction")) is not None:
        bar = ProgressBar(1.0, fraction, width // 5, complete_style="cyan", finished_style="green")
        row = Table.grid(padding=(0, 2))
        row.add_row(bar, f"{fraction:4.0%}", where)
        where = row
    return _labelled(
        [
            ("progress", where),
            ("script", text_of(state.latest_event("script_progress"), "text")),
            ("metrics", ", ".join(loss_and_metrics(state))),
            ("speed", ", ".join([*speed(state), *efficiency(progress)])),
            ("plan", describe_decision(decision) if decision else ""),
            *explain_decision(decision),
        ]
    )


def _labelled(rows: Iterable[tuple[str, RenderableType]]) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", no_wrap=True, min_width=8)
    table.add_column(overflow="fold")
    for label, content in rows:
        if content != "":
            table.add_row(label, Text(content) if isinstance(content, str) else content)
    return table


def figures_table(
    names: Sequence[str], figures: Sequence[str], rows: Sequence[Sequence[str | Text]]
) -> Table:
    """Build a table with left-aligned `names` columns and right-aligned `figures` columns."""
    table = Table(
        box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="dim", border_style="dim"
    )
    for heading in names:
        table.add_column(heading, no_wrap=True, max_width=20)
    for heading in figures:
        table.add_column(heading, justify="right" if heading else "left", no_wrap=True)
    for row in rows[:MAX_ROWS]:
        table.add_row(*(Text(cell) if isinstance(cell, str) else cell for cell in row))
    if len(rows) > MAX_ROWS:
        table.add_row(Text(f"and {len(rows) - MAX_ROWS} more", style="dim"))
    return table


def agents_table(state: ScreenState, width: int) -> Table:
    """Render each agent's state, its speed alone, and its part of the batch."""
    bar_width = width - WIDE_COLUMNS + 20 if width >= WIDE_COLUMNS else 0
    total = sum(agent.share or 0 for agent in state.members.values()) or 1
    rows: list[list[str | Text]] = [
        [
            agent.name,
            Text(agent.activity, style=STYLES.get(agent.activity, "")),
            format_number(agent.solo_per_s),
            format_number(agent.share or None),
            f"{agent.share / total:.0%}" if agent.share else BLANK,
            format_duration(agent.step_s(agent.share or 0)),
            Text("━" * round((agent.share or 0) / total * bar_width), style="cyan"),
        ]
        for agent in state.members.values()
    ]
    figures = ("samples/s alone", "batch size", "share", "step time", "")
    return figures_table(("agent", "state"), figures, rows)


def events_table(state: ScreenState, lines: Iterable[EventLine]) -> Table:
    """Render recent events, with the newest at the bottom."""
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", justify="right", no_wrap=True, min_width=8)
    table.add_column(no_wrap=True)
    table.add_column()
    for line in lines:
        label = Text(line.label, style=STYLES.get(line.label, ""))
        table.add_row(state.elapsed_text(line.time_s), label, Text(line.text))
    return table


class Screen(Protocol):
    """Shows the events of a run."""

    def show(self, event: Event) -> None:
        """Process the next event."""

    def close(self) -> None:
        """Stop drawing, and leave the last state on the terminal."""


class LiveScreen:
    """Redraws the state of a run four times a second, below the output of its script."""

    def __init__(self, console: Console) -> None:
        self._state = ScreenState()
        self._output = list[str]()
        self._output_lock = threading.Lock()
        self.header = ""  # At the top, it stays visible on a terminal that is too short.
        self._live = Live(console=console, get_renderable=lambda: self._render(console.width))
        self._live.start()

    def _render(self, width: int) -> RenderableType:
        screen = render_screen(self._state, width)
        return Group(Text(self.header, style="bold"), screen) if self.header else screen

    def show(self, event: Event) -> None:
        if event.get("kind") != "said" or (line := describe_event(event)) is None:
            self._state = self._state.after(event)
            return
        with self._output_lock:
            if not self._output:  # Each print redraws the screen, so lines are printed together.
                threading.Timer(OUTPUT_DELAY_S, self._print_output).start()
            self._output.append(line.text)

    def _print_output(self) -> None:
        with self._output_lock:
            if self._output:
                self._live.console.out("\n".join(self._output), highlight=False)
                self._output.clear()

    def close(self) -> None:
        self._print_output()
        self.header = ""
        self._live.stop()
        for line in load_lines(self._state.latest_event("summary")):
            self._live.console.out(line, highlight=False)


class PlainScreen:
    """Prints events as lines. Frequent kinds appear less and less often, to keep logs short.

    Their interval starts at `every_s` of event time. It grows to a fifth of the time since the
    first event of the kind, but never beyond ten minutes.

    >>> import sys
    >>> PlainScreen(sys.stdout).show({"kind": "error", "time_s": 1.0, "text": "out of memory"})
        0.0 s  error       out of memory
    """

    def __init__(self, file: IO[str], every_s: float = 2.0) -> None:
        self._file = file
        self._state = ScreenState()
        self._min_interval_s = dict.fromkeys(FREQUENT_KINDS, every_s)
        self._min_interval_s |= {"script_progress": BAR_INTERVAL_S, "checkpoint": 0.0}
        self._first_s = dict[str, float]()
        self._next_s = dict[str, float]()
        self._unshown_checkpoint: Event | None = None

    def show(self, event: Event) -> None:
        self._state = self._state.after(event)
        kind = text_of(event, "kind")
        if kind == "run":  # The elapsed time starts again.
            self._first_s = {}
            self._next_s = {}
        if kind in DETAIL_KINDS or (kind == "script_progress" and not text_of(event, "text")):
            return
        time_s = number_of(event, "time_s") or 0.0
        is_due = self._take_turn(kind, time_s - (self._state.started_s or 0.0))
        if kind == "checkpoint":
            self._unshown_checkpoint = None if is_due else event
        elif kind in ("stopped", "summary", "error") and self._unshown_checkpoint:
            self._print(self._unshown_checkpoint)
            self._unshown_checkpoint = None
        if is_due:
            self._print({**event, "kind": "said"} if kind == "script_progress" else event)

    def _take_turn(self, kind: str, time_s: float) -> bool:
        """Return whether an event is printed, and if so, start the next interval of its kind."""
        if time_s < self._next_s.get(kind, -math.inf):
            return False
        if kind in self._min_interval_s:
            elapsed_s = time_s - self._first_s.setdefault(kind, time_s)
            interval_s = min(INTERVAL_FRACTION * elapsed_s, MAX_INTERVAL_S)
            self._next_s[kind] = time_s + max(interval_s, self._min_interval_s[kind])
        return True

    def _print(self, event: Event) -> None:
        for line in plain_lines(self._state, event):
            print(line, file=self._file, flush=True)

    def close(self) -> None:
        for line in load_lines(self._state.latest_event("summary")):
            print(line, file=self._file, flush=True)


def choose_screen(console: Console) -> Screen:
    """Return a live screen for a notebook or an interactive terminal, and else a plain one.

    >>> import io
    >>> isinstance(choose_screen(Console(file=io.StringIO())), PlainScreen)
    True
    """
    if console.is_jupyter:
        from coterie.monitor.plots.notebook import NotebookScreen

        return NotebookScreen(render_screen)
    return LiveScreen(console) if console.is_interactive else PlainScreen(console.file)


def students_table(tasks: Event) -> Table:
    """Render each separate task with its agent, progress, score and knowledge updates.

    >>> students_table({"greek": {"agent": "pi", "steps": 40, "taken": 3}}).row_count
    1
    """
    rows: list[list[str | Text]] = []
    for name in tasks:
        task = mapping_of(tasks, name)
        sent_bytes = number_of(task, "sent_bytes")
        rows.append(
            [
                printable(name),
                Text("failed", style="red") if text_of(task, "broken") else text_of(task, "agent"),
                *(format_number(number_of(task, key)) for key in ("steps", "loss")),
                score_text(task),
                *(format_number(number_of(task, key) or None) for key in ("taken", "refused")),
                f"{sent_bytes / 1e3:,.0f} kB" if sent_bytes else BLANK,
            ]
        )
    figures = ("steps", "loss", "score", "accepted", "rejected", "sent")
    return figures_table(("task", "agent"), figures, rows)


def score_text(row: Event) -> str:
    """Format a task's first metric, or its test loss if it has no other metric.

    >>> score_text({"metrics": {"accuracy": 0.97, "test_loss": 0.1}})
    '0.97'
    """
    metrics = metrics_of(row)
    others = [value for name, value in metrics.items() if name != LOSS_METRIC]
    return format_number(next(iter([*others, *metrics.values()]), None))


def serving_view(run: Event, serving: Event) -> RenderableType:
    """Render a server's model, its address, and its latest figures.

    >>> from rich.console import Console
    >>> run = {"model": "digits", "version": "40", "url": "http://127.0.0.1:8080"}
    >>> Console().print(serving_view(run, {}))
    digits, step 40, at http://127.0.0.1:8080
    <BLANKLINE>
    no requests yet
    """
    version = text_of(serving, "version") or text_of(run, "version")
    title = f"{text_of(run, 'model')}, {describe_version(version)}, at {text_of(run, 'url')}"
    parts: list[RenderableType] = [Text(title, style="bold"), Text()]
    parts.append(Text(describe_serving(serving) if serving else "no requests yet"))
    if replicas := mapping_of(serving, "replicas"):
        parts += [Text(), replicas_table(replicas)]
    return Group(*parts)


def describe_serving(event: Event) -> str:
    """Describe a `serving` event in one line.

    >>> describe_serving({"per_s": 412.3, "median_s": 0.0032, "p99_s": 0.012, "refused": 2})
    '412 requests/s, median 3.2 ms, 99% within 12.0 ms, 2 refused'
    """
    refused = number_of(event, "refused")
    batch = number_of(event, "batch")
    parts = [
        f"{format_number(number_of(event, 'per_s'))} requests/s",
        f"median {format_duration(number_of(event, 'median_s'))}",
        f"99% within {format_duration(number_of(event, 'p99_s'))}",
        f"{format_number(batch)} samples per batch" if batch else "",
        f"{format_number(refused)} refused" if refused else "",
    ]
    return ", ".join(part for part in parts if part)


def replicas_table(replicas: Event) -> Table:
    """Render each replica's request rate, open requests, and time per request.

    >>> replicas_table({"replica-0": {"per_s": 80.0, "open": 4, "answer_s": 0.012}}).row_count
    1
    """
    rows = [
        [
            printable(name),
            *(
                format_number(number_of(mapping_of(replicas, name), key))
                for key in ("per_s", "open")
            ),
            format_duration(number_of(mapping_of(replicas, name), "answer_s")),
        ]
        for name in replicas
    ]
    return figures_table(("replica",), ("requests/s", "open", "time per request"), rows)
