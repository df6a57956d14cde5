"""Shows a run on the terminal: as a live screen, or line by line."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import IO, Protocol

from rich import box
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from coterie.monitor.screen_state import (
    STYLES,
    ScreenState,
)
from coterie.monitor.summary_table import load_lines, summary_rows
from coterie.runs.event_text import (
    BLANK,
    Event,
    describe_event,
    format_duration,
    format_number,
    mapping_of,
    number_of,
    numbers_of,
    text_of,
    texts_of,
)

FREQUENT_KINDS = ("progress", "best", "serving")  # shown line by line at intervals only
MAX_DEVICE_ROWS = 12  # the other devices are counted
WIDE_COLUMNS = 100  # from this width on, share bars and a third reason are shown
BUDGET_KEYS = frozenset({"epochs", "steps", "rounds", "minutes"})  # other limits are metrics
BASELINE_TEXTS = {"solo": "timing each agent alone", "equal": "timing equal shares"}


MAX_STUDENT_ROWS = 12  # the other tasks are counted
LOSS_METRIC = "test_loss"


MAX_REPLICA_ROWS = 12  # the others are counted


def goals(state: ScreenState) -> list[tuple[str, float]]:
    """Each limit of the run as text, and the part of it that is reached.

    >>> run = {"kind": "run", "until": {"steps": 200}}
    >>> goals(ScreenState().after(run).after({"kind": "progress", "steps": 50}))
    [('steps 50 of 200', 0.25)]
    """
    run, progress = state.latest_event("run"), state.latest_event("progress")
    reached = {
        "epochs": _epochs_done(run, progress),
        "steps": number_of(progress, "steps") or 0.0,
        "rounds": number_of(progress, "round") or 0.0,
        "minutes": (number_of(progress, "elapsed_s") or 0.0) / 60,
        **state.metrics,
    }
    return [
        (
            f"{name} {format_number(current)} of {format_number(target)}",
            min(1.0, max(0.0, (current or 0.0) / target)),
        )
        for name, target in numbers_of(run, "until").items()
        if target > 0
        for current in [reached.get(name)]
    ]


def _epochs_done(run: Event, progress: Event) -> float:
    if (epochs := number_of(progress, "epochs")) is not None:
        return epochs
    # Older logs count samples, from zero again after a resume.
    samples, num_train = number_of(progress, "samples"), number_of(run, "num_train")
    if samples and num_train and "resumed_from" not in run:
        return samples / num_train
    return number_of(progress, "data_epoch") or 0.0


def loss_and_metrics(state: ScreenState) -> list[str]:
    """The loss, and the metrics that have no progress bar."""
    targets = numbers_of(state.latest_event("run"), "until")
    now = state.latest_event("progress")
    loss, data_epoch = number_of(now, "loss"), number_of(now, "data_epoch")
    texts = [] if data_epoch is None or targets else [f"pass {data_epoch + 1:g}"]
    texts += [] if loss is None else [f"train loss {format_number(loss)}"]
    others = {k: v for k, v in state.metrics.items() if targets.get(k, 0.0) <= 0}
    return texts + [f"{name} {format_number(value)}" for name, value in others.items()]


def speed(state: ScreenState) -> list[str]:
    """The speed, also compared with all devices' speeds added up and with equal shares.

    >>> progress = {"kind": "progress", "per_s": 900, "ideal_per_s": 1000, "vs_equal": 1.8}
    >>> speed(ScreenState().after({**progress, "eta_s": 12}))
    ['900 samples/s', '90 % of ideal', '1.80× equal shares (measured)', '12.0 s left']
    """
    progress = state.latest_event("progress")
    per_s, ideal_per_s, eta_s = (number_of(progress, n) for n in ("per_s", "ideal_per_s", "eta_s"))
    texts = [] if per_s is None else [f"{format_number(per_s)} samples/s"]
    if per_s and ideal_per_s:
        texts.append(f"{per_s / ideal_per_s * 100:.0f} % of ideal")
    if baseline := BASELINE_TEXTS.get(text_of(progress, "arm")):
        texts.append(baseline)
    elif measured := number_of(progress, "vs_equal"):
        texts.append(f"{measured:.2f}× equal shares (measured)")
    elif predicted := number_of(progress, "predicted_vs_equal"):
        texts.append(f"{predicted:.2f}× equal shares (predicted)")
    if eta_s and "stopped" not in state.latest_events:
        may_end_sooner = numbers_of(state.latest_event("run"), "until").keys() - BUDGET_KEYS
        texts.append(f"{'at most ' if may_end_sooner else ''}{format_duration(eta_s)} left")
    return texts


def decision_reasons(decision: Event) -> list[str]:
    """The predicted speed of the chosen strategy, and the reasons that add to it."""
    chosen, names = mapping_of(decision, "chosen"), ("throughput_per_s", "round_s", "exchange_s")
    per_s, round_s, exchange_s = (number_of(chosen, name) for name in names)
    if per_s is None:  # a plain loop on one device has no prediction
        return texts_of(decision, "reasons")
    prediction = f"{format_number(per_s)} samples/s predicted, {format_duration(round_s)} per round"
    prediction += f", {format_duration(exchange_s)} of it for the exchange"
    strategy = text_of(chosen, "strategy")  # a reason that names it repeats the prediction
    return [prediction, *(each for each in texts_of(decision, "reasons") if strategy not in each)]


def plain_lines(state: ScreenState, event: Event) -> list[str]:
    """The lines of an event that `state` holds already: seconds, label and text.

    >>> event = {"kind": "warning", "time_s": 3.5, "text": "the disk is nearly full"}
    >>> plain_lines(ScreenState().after({"kind": "run", "time_s": 1.0}), event)
    ['    2.5 s  warning     the disk is nearly full']
    """
    kind, line = text_of(event, "kind"), describe_event(event)
    rows = [(line.label, line.text)] if line else []
    if kind == "decision":
        rows += [("strategy", text_of(mapping_of(event, "chosen"), "strategy"))]
        rows += [("because", reason) for reason in decision_reasons(event)]
    elif kind == "progress":
        texts = [*(goal for goal, _ in goals(state)), *loss_and_metrics(state), *speed(state)]
        rows = [(kind, ", ".join(texts))]
    elif kind == "serving":
        rows = [(kind, describe_serving(event))]
    elif kind == "summary":
        rows = summary_rows(event, state.is_resumed)
    elapsed = state.elapsed_text(number_of(event, "time_s") or 0.0)
    return [f"{elapsed:>9}  {label:<10}  {text}" for label, text in rows]


def render_screen(state: ScreenState, width: int) -> RenderableType:
    """The whole screen, `width` columns wide."""
    if "url" in (run := state.latest_event("run")):
        server = serving_view(run, state.latest_event("serving"))
        return Group(Text(), server, Text(), events_table(state))
    run_line, name = (
        describe_event(state.latest_event("run")),
        text_of(state.latest_event("run"), "name"),
    )
    title = Text(run_line.text if run_line else "waiting for a run", style="dim")
    title.stylize("bold not dim", 0, len(name))
    parts: list[RenderableType] = [Text(), title, Text()]
    if state.members:
        parts += [devices_table(state, width), Text()]
    if rows := state.latest_event("progress").get("pupils"):
        parts += [students_table(rows), Text()]
    parts += [progress_table(state, width), Text(), events_table(state)]
    if summary := state.latest_event("summary"):
        rows = Table.grid(padding=(0, 2))
        for heading, words in summary_rows(summary, state.is_resumed):
            rows.add_row(Text(heading, style="dim"), Text(words))
        parts += [Text(), Panel(rows, box=box.ROUNDED, border_style="dim", title="summary")]
    return Group(*parts)


def devices_table(state: ScreenState, width: int) -> Table:
    """Each device with its state, its speed alone and its share of the batch."""
    table = Table(
        box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="dim", border_style="dim"
    )
    table.add_column("device", no_wrap=True, max_width=width // 4)
    table.add_column("state", no_wrap=True, min_width=9)
    for heading in ("samples/s alone", "share", "of step", "step time"):
        table.add_column(heading, justify="right", no_wrap=True, min_width=7)
    bar_width = width - WIDE_COLUMNS + 20 if width >= WIDE_COLUMNS else 0
    table.add_column("", no_wrap=True, min_width=bar_width)
    total_share = sum(member.share or 0 for member in state.members.values())
    for member in list(state.members.values())[:MAX_DEVICE_ROWS]:
        fraction = (member.share or 0) / total_share if total_share else 0.0
        table.add_row(
            Text(member.name),
            Text(member.activity, style=STYLES.get(member.activity, "")),
            format_number(member.solo_per_s),
            format_number(member.share or None),
            f"{fraction * 100:.0f} %" if fraction else BLANK,
            format_duration(member.step_s(member.share or 0)),
            Text("━" * round(fraction * bar_width), style="cyan"),
        )
    if (num_hidden := len(state.members) - MAX_DEVICE_ROWS) > 0:
        table.add_row(Text(f"and {num_hidden} more", style="dim"))
    return table


def progress_table(state: ScreenState, width: int) -> Table:
    """The strategy with its reasons, the progress and the speed."""
    decision = state.latest_event("decision")
    chosen = mapping_of(decision, "chosen")
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", no_wrap=True, width=8)
    table.add_column(width=width - 10)
    table.add_row("strategy", Text(text_of(chosen, "strategy") or "not decided yet", style="bold"))
    for reason in (
        decision_reasons(decision)[: 3 if width >= WIDE_COLUMNS else 2] if decision else []
    ):
        table.add_row("", Text(reason))
    table.add_row()
    heading = "progress"
    for words, fraction in goals(state):
        bar = Table.grid(padding=(0, 2))
        progress_bar = ProgressBar(
            1.0, fraction, width // 3, complete_style="cyan", finished_style="green"
        )
        bar.add_row(progress_bar, f"{fraction * 100:3.0f} %", Text(words))
        table.add_row(heading, bar)
        heading = ""
    if state.latest_event("progress"):
        table.add_row(heading, Text("   ".join(loss_and_metrics(state))))
        table.add_row("speed", Text("   ".join(speed(state))))
    return table


def events_table(state: ScreenState) -> Table:
    """The last events, the newest at the bottom."""
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", justify="right", no_wrap=True, min_width=8)
    table.add_column(no_wrap=True)
    table.add_column()
    for line in state.recent_lines:
        label = Text(line.label, style=STYLES.get(line.label, ""))
        table.add_row(state.elapsed_text(line.time_s), label, Text(line.text))
    return table


class Screen(Protocol):
    """Shows the events of a run."""

    def show(self, event: Event) -> None:
        """Take in one event."""

    def close(self) -> None:
        """Stop drawing; the last state stays on the terminal."""


class LiveScreen:
    """Draws the state of a run on a terminal, four times a second."""

    def __init__(self, console: Console) -> None:
        self._state = ScreenState()
        self._live = Live(
            console=console, get_renderable=lambda: render_screen(self._state, console.width)
        )
        self._live.start()

    def show(self, event: Event) -> None:
        """Take in one event; the next refresh draws it."""
        self._state = self._state.after(event)

    def close(self) -> None:
        """Stop drawing; the last state stays on the terminal, with how to load the weights."""
        self._live.stop()
        for line in load_lines(self._state.latest_event("summary")):
            self._live.console.out(line, highlight=False)


class PlainScreen:
    """Prints events line by line, frequent kinds at most every `every_s` seconds of event time.

    >>> import sys
    >>> PlainScreen(sys.stdout).show({"kind": "error", "time_s": 1.0, "text": "out of memory"})
        0.0 s  error       out of memory
    """

    def __init__(self, file: IO[str], every_s: float = 2.0) -> None:
        self._file, self._every_s = file, every_s
        self._state, self._next_s = ScreenState(), dict.fromkeys(FREQUENT_KINDS, -math.inf)

    def show(self, event: Event) -> None:
        """Print the lines of an event, if it has some."""
        self._state = self._state.after(event)
        time_s, kind = number_of(event, "time_s") or 0.0, text_of(event, "kind")
        if time_s < self._next_s.get(kind, -math.inf):
            return
        if kind in self._next_s:
            self._next_s[kind] = time_s + self._every_s
        for line in plain_lines(self._state, event):
            print(line, file=self._file, flush=True)

    def close(self) -> None:
        """Say how to load the weights."""
        for line in load_lines(self._state.latest_event("summary")):
            print(line, file=self._file, flush=True)


def choose_screen(console: Console) -> Screen:
    """A live screen in a notebook and on an interactive terminal, a plain one elsewhere.

    >>> import io
    >>> isinstance(choose_screen(Console(file=io.StringIO())), PlainScreen)
    True
    """
    if console.is_jupyter:
        from coterie.monitor.plots.notebook import NotebookScreen

        return NotebookScreen(render_screen)
    return LiveScreen(console) if console.is_interactive else PlainScreen(console.file)


def students_table(rows: Mapping[str, Event]) -> Table:
    """A table with one row for each task.

    >>> students_table({"greek": {"agent": "pi", "steps": 40, "taken": 3}}).row_count
    1
    """
    table = Table(
        box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="dim", border_style="dim"
    )
    table.add_column("task", no_wrap=True)
    table.add_column("agent", no_wrap=True)
    for heading in ("steps", "loss", "score", "accepted", "rejected", "sent"):
        table.add_column(heading, justify="right", no_wrap=True, min_width=7)
    for name, row in list(rows.items())[:MAX_STUDENT_ROWS]:
        sent_bytes = number_of(row, "sent_bytes")
        table.add_row(
            Text(name),
            Text("failed", style="red") if text_of(row, "broken") else Text(text_of(row, "agent")),
            format_number(number_of(row, "steps")),
            format_number(number_of(row, "loss")),
            score_text(row),
            format_number(number_of(row, "taken") or None),
            format_number(number_of(row, "refused") or None),
            f"{sent_bytes / 1e3:,.0f} kB" if sent_bytes else BLANK,
        )
    if (num_hidden := len(rows) - MAX_STUDENT_ROWS) > 0:
        table.add_row(Text(f"and {num_hidden} more", style="dim"))
    return table


def score_text(row: Event) -> str:
    """A task's first metric, or its test loss if it has none.

    >>> score_text({"metrics": {"accuracy": 0.97, "test_loss": 0.1}})
    '0.97'
    """
    metrics = numbers_of(row, "metrics")
    others = [value for name, value in metrics.items() if name != LOSS_METRIC]
    return format_number(next(iter([*others, *metrics.values()]), None))


def serving_view(run: Event, serving: Event) -> RenderableType:
    """The model, its address and the newest figures.

    >>> from rich.console import Console
    >>> run = {"model": "digits", "version": "40", "url": "http://127.0.0.1:8080"}
    >>> Console().print(serving_view(run, {}))
    digits, step 40, at http://127.0.0.1:8080
    <BLANKLINE>
    no request yet
    """
    version = text_of(serving, "version") or text_of(run, "version")
    title = f"{text_of(run, 'model')}, step {version}, at {text_of(run, 'url')}"
    parts: list[RenderableType] = [Text(title, style="bold"), Text()]
    parts.append(Text(describe_serving(serving) if serving else "no request yet"))
    if replicas := mapping_of(serving, "replicas"):
        parts += [Text(), replicas_table(replicas)]
    return Group(*parts)


def describe_serving(event: Event) -> str:
    """The figures of some seconds as one line.

    >>> describe_serving({"per_s": 412.3, "median_s": 0.0032, "p99_s": 0.012, "refused": 2})
    '412 requests/s, median 3.2 ms, 99 % within 12.0 ms, 2 refused'
    """
    refused, batch = number_of(event, "refused"), number_of(event, "batch")
    parts = [
        f"{format_number(number_of(event, 'per_s'))} requests/s",
        f"median {format_duration(number_of(event, 'median_s'))}",
        f"99 % within {format_duration(number_of(event, 'p99_s'))}",
        f"{format_number(batch)} samples a batch" if batch else "",
        f"{format_number(refused)} refused" if refused else "",
    ]
    return ", ".join(part for part in parts if part)


def replicas_table(replicas: Event) -> Table:
    """Each replica with its requests a second, those that it has now, and its time for one.

    >>> replicas_table({"replica-0": {"per_s": 80.0, "open": 4, "answer_s": 0.012}}).row_count
    1
    """
    table = Table(
        box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="dim", border_style="dim"
    )
    table.add_column("replica", no_wrap=True)
    for heading in ("requests/s", "open", "time each"):
        table.add_column(heading, justify="right", no_wrap=True, min_width=9)
    for name in list(replicas)[:MAX_REPLICA_ROWS]:
        row = mapping_of(replicas, name)
        table.add_row(
            Text(text_of({"name": name}, "name")),
            format_number(number_of(row, "per_s")),
            format_number(number_of(row, "open")),
            format_duration(number_of(row, "answer_s")),
        )
    if (num_hidden := len(replicas) - MAX_REPLICA_ROWS) > 0:
        table.add_row(Text(f"and {num_hidden} more", style="dim"), BLANK, BLANK, BLANK)
    return table
