"""Describes the schema of a table's job, and adapts the job to its texts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from coterie.config.column_spec import ColumnSpec
from coterie.data.features.column_cells import sample_cells
from coterie.data.features.column_dates import ORDER_NAMES
from coterie.data.features.text_tokens import note_width, pretrained_tokenizer, text_width
from coterie.data.tables.csv_table import MAX_LISTED_COLUMNS, CsvTable, list_columns
from coterie.errors import JobError
from coterie.runs.log.event_text import aligned, join_some, printable

ENCODER_BATCH = 16
ENCODER_STEPS = 300
MANY_CLASSES = 8
WIDE_EMBEDDING = 64
LINEAR_RATE = 0.004


def describe_schema(task: Mapping[str, Any], reasons: Mapping[str, str]) -> list[str]:
    """Return a line for each column, or for each type if the table is wide."""
    columns = [ColumnSpec(**column) for column in task["columns"]]
    if len(columns) > MAX_LISTED_COLUMNS:
        groups: dict[str, list[str]] = {}
        for column in columns:
            reason = f", because {reasons[column.name]}" if column.name in reasons else ""
            groups.setdefault(column.kind + reason, []).append(column.name)
        return [f"  {kind} ({len(names)}): {list_columns(names)}" for kind, names in groups.items()]
    rows = [("column", "type", "details")]
    for column in columns:
        details = reasons.get(column.name) or _details(column, task.get("pretrained"))
        rows.append((column.name[:40], column.kind, details))
    names = aligned([printable(name) for name, _, _ in rows])
    return [
        f"  {name}  {kind:8}  {printable(text)}"
        for name, (_, kind, text) in zip(names, rows, strict=True)
    ]


def _details(column: ColumnSpec, pretrained: str | None) -> str:
    if column.bins:
        unit = f", in {column.unit}" if column.unit else ""
        mark = ", written with a decimal comma" if column.decimal == "," else ""
        return f"{column.bins[0]:.10g} to {column.bins[-1]:.10g}{unit}{mark}"
    if column.kind == "text":
        tokens = f"tokens, read by {pretrained}" if pretrained else "distinct words"
        parts = " and parts of words" if column.subwords and not pretrained else ""
        return f"up to {column.max_tokens} {tokens}{parts}"
    if column.kind == "category":
        names = [name[:20] for name in column.categories or ()]
        if column.factors:
            others = " and hashes of the others" * bool(column.buckets)
            return f"{len(names):,} IDs{others}, with {column.factors} factors each"
        if column.buckets:
            return f"{len(names)} listed values, and embeddings for all others"
        return join_some(names, ", ")
    parts = ", ".join([*column.date_parts, *(["trend"] if column.years else [])])
    if column.first_year:
        parts += f"; two-digit years from {column.first_year}"
    return f"{parts}; written {ORDER_NAMES[column.order]}" if column.order else parts


def with_embeddings(job: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a job whose network and optimizer suit its embeddings, if it has any."""
    job = deepcopy(job)
    task = job["task"]
    optimizer = job["optimizer"]["with"]
    inputs = [column for column in task["columns"] if column["type"] != "ignored"]
    texts = [column for column in inputs if column["type"] == "text"]
    if texts and len(task.get("classes", ())) > MANY_CLASSES:
        task["model"]["with"]["depth"] = 1
        for column in texts:
            column["width"] = WIDE_EMBEDDING
    if texts == inputs:  # On words alone, hidden layers overfit.
        task["model"]["with"] = {"depth": 0}
        optimizer["lr"] = LINEAR_RATE
    return job


def with_encoder(
    job: dict[str, Any], table: CsvTable, name: str, root: Path, max_tokens: int | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of a job that fine-tunes a pretrained encoder on the texts, and notes."""
    import torch

    from coterie.launch.jobs.image_job import FINE_TUNING_ADAMW, relative_path
    from coterie.tasks.table_features import load_encoder, max_encoder_tokens

    task = dict(job["task"])
    columns = [dict(column) for column in task.pop("columns")]
    if not (texts := [column for column in columns if column["type"] == "text"]):
        raise JobError(
            "--model fine-tunes an encoder on text, but no column holds text. Remove the option. "
            "You can then set `pretrained` and a column's `type: text` in the job file."
        )
    with torch.device("meta"):
        limit = max_encoder_tokens(load_encoder(name, ".", False))
    if max_tokens and max_tokens > limit:
        raise JobError(f"The model reads at most {limit} tokens. Lower --max-length.")
    tokenize = pretrained_tokenizer(name, ".")
    assert tokenize is not None
    notes = []
    for column in texts:
        lengths = [*map(len, tokenize(sample_cells(table.cells(column["name"])), limit))]
        column["max_tokens"] = max_tokens or text_width(
            lengths, len(texts) * len(table.rows), limit
        )
        notes += note_width(column["name"], column["max_tokens"], max_tokens or limit)
        del column["buckets"]
        column.pop("subwords", None)
    if all(column["type"] in ("text", "ignored") for column in columns):
        task["model"] = {**task["model"], "with": {"depth": 0}}
    task["pretrained"] = relative_path(Path(name), root) if Path(name).is_dir() else name
    epochs = min(10, max(3, math.ceil(ENCODER_STEPS * ENCODER_BATCH / len(table.rows))))
    keys = {
        "task": {**task, "columns": columns},
        "optimizer": {"call": FINE_TUNING_ADAMW, "with": {"lr": 3e-5, "head_lr": 1e-3}},
        "batch": ENCODER_BATCH,
        "until": {"epochs": epochs},
    }
    return job | keys, notes
