"""Adds class names, and warnings about unknown categories, to the responses of a table's model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import orjson

from coterie.config.table_spec import ColumnSpec
from coterie.data.csv_table import CsvTable
from coterie.data.table_encoding import READ_AS_NONE, unknown_categories
from coterie.serving.class_predictions import describe_outputs
from coterie.serving.model import Arrays, ServedModel


def table_columns(model: ServedModel) -> Sequence[ColumnSpec]:
    """Return the input columns of a table task, or nothing for any other model."""
    return getattr(getattr(model, "preprocessing", None), "encoding", ())


def category_warnings(inputs: Arrays, model: ServedModel) -> list[str]:
    """Describe the values of a request that the model was not trained on."""
    columns = [column for column in table_columns(model) if column.categories]
    if not columns:
        return []
    rows = tuple(zip(*(map(_as_text, inputs[column.name]) for column in columns), strict=True))
    names, numbers = tuple(column.name for column in columns), tuple(range(1, len(rows) + 1))
    table = CsvTable(names, rows, numbers, row_word="record")
    return [f"{text} {READ_AS_NONE}" for text in unknown_categories(table, columns)]


def write_table_predictions(
    inputs: Arrays, outputs: Arrays, model: ServedModel, is_by_row: bool
) -> bytes:
    """Write a `:predict` response, with the fields that `coterie predict` gives a class."""
    values: Any
    if model.class_names:
        values = [*describe_outputs(outputs, model.class_names, frozenset(outputs))]
        if not is_by_row:
            values = {name: [row[name] for row in values] for name in values[0]}
    else:
        (values,) = (output.tolist() for output in outputs.values())
    response = {"predictions" if is_by_row else "outputs": values}
    if warnings := category_warnings(inputs, model):
        response["warnings"] = warnings
    return orjson.dumps(response)


def _as_text(cell: str | bytes) -> str:
    return cell if isinstance(cell, str) else bytes(cell).decode(errors="replace")
