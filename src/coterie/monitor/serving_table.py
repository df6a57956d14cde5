"""What the screen shows of a server: its speed, and the replicas that answer."""

from __future__ import annotations

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from coterie.runs.event_text import (
    BLANK,
    Event,
    format_duration,
    format_number,
    mapping_of,
    number_of,
    text_of,
)

MAX_REPLICA_ROWS = 12  # the others are counted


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
