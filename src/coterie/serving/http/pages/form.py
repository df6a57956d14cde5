"""Describes the form for a model, and reads what a user has entered into it.

The page sends each field unchanged, so that the readers of `coterie predict` judge it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import orjson
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.config.text_encoding import as_unicode, parse_text
from coterie.data.features.column_dates import ORDER_NAMES
from coterie.data.features.table_encoding import known_values, read_columns, record_cells
from coterie.data.files.pieces import Piece
from coterie.data.samples.arrays import TensorSpec, as_objects, fit_array
from coterie.data.tables.csv_table import CsvTable
from coterie.data.tables.records import read_records
from coterie.errors import JobError
from coterie.serving.http.pages.results import describe_weights
from coterie.serving.http.response import Refusal
from coterie.serving.http.table_responses import table_columns
from coterie.serving.http.tensors import array_from_json, parse_json
from coterie.serving.inputs.input_forms import input_forms
from coterie.serving.models.model import RERANKING, Arrays, ServedModel, served_models
from coterie.serving.models.results_model import task_name

HISTORY, TEXT, TEXT_PAIR = "history", "text", "text_pair"
OUTDATED = "The form does not fit the model that this server now has. Reload the page."
ZIP_AND_PARQUET = b"PK\3\4", b"PAR1"  # how these files begin

Values = Mapping[str, Any]  # the text of each field, or the bytes of its file


@dataclass(frozen=True)
class Field:
    """A control of the form."""

    name: str
    kind: Literal["cell", "text", "numbers", "image", "audio", "table"]
    hint: str = ""
    choices: Sequence[str] = ()  # suggestions for a cell
    shape: Sequence[int] = ()  # of one sample of numbers, with -1 for any size


def describe_page(model: ServedModel) -> dict[str, Any]:
    """Return what either page needs to know about the served models."""
    names = [each.name for each in served_models(model)]
    return {
        "names": names,
        "weights": describe_weights(model) if len(names) == 1 else "",
        "fields": _form_fields(model),
        "hasChatTemplate": getattr(model, "applies_template", False),
    }


def _form_fields(model: Any) -> list[Field]:
    """Return the fields with which a user enters one sample, or the history of a forecast."""
    first = model.inputs[0]
    if _is_forecast(model):
        return [Field(HISTORY, "table", f"past rows with the columns {', '.join(model.columns)}")]
    if columns := table_columns(model):
        return [*map(_column_field, columns)]
    if first.content == "record":
        return [Field(name, "cell") for name in model.columns]
    if not _may_read_pairs(model):
        return [*map(_tensor_field, model.inputs)]
    if task_name(model) == RERANKING:
        hints = "the query", "the document"
    else:
        hints = "", "" if len(first.shape) > 1 else "only if the model compares two texts"
    return [Field(TEXT, "text", hints[0]), Field(TEXT_PAIR, "text", hints[1])]


def _is_forecast(model: ServedModel) -> bool:
    return hasattr(model, "forecast")


def _may_read_pairs(model: ServedModel) -> bool:
    """Check whether a model accepts two texts, and gives them a result such as a class."""
    accepts = any([spec.name for spec in form] == [TEXT, TEXT_PAIR] for form in input_forms(model))
    has_result = bool(getattr(model, "logits", ())) or task_name(model) == RERANKING
    return accepts and (has_result or len(model.inputs[0].shape) > 1)


def _column_field(column: ColumnSpec) -> Field:
    if column.kind == "text":
        return Field(column.name, "text")
    hint = f"{column.kind} in {column.unit}" if column.unit else column.kind
    if column.decimal == ",":
        hint += ", with a decimal comma"
    if column.order:
        hint += f", {ORDER_NAMES[column.order]}"
    return Field(column.name, "cell", hint, column.categories or ())


def _tensor_field(spec: TensorSpec) -> Field:
    if spec.datatype != "BYTES":
        sizes = ", ".join("N" if size < 0 else str(size) for size in spec.shape[1:])
        return Field(spec.name, "numbers", f"{spec.datatype} [{sizes}]", shape=spec.shape[1:])
    if spec.content == "image" or spec.content == "audio":
        return Field(spec.name, spec.content, f"an {spec.content} file")
    return Field(spec.name, "text")


def read_submission(body: bytes, model: ServedModel) -> tuple[Arrays, list[str]]:
    """Return the model's inputs and the reader's warnings, or raise `Refusal`."""
    fields = _form_fields(model)
    match parse_json(body):
        case {"model": model.name, "values": dict(sent)} if {*sent} == {f.name for f in fields}:
            values = {field.name: _text_or_file(field, sent[field.name]) for field in fields}
        case _:
            raise Refusal(400, OUTDATED)
    try:
        return _read_values(values, model)
    except JobError as error:
        message = re.sub(r"\b([Tt]he) file (has|have)\b", r"\1 form \2", str(error))
        raise Refusal(400, message) from None


def _text_or_file(field: Field, value: Any) -> str | bytes:
    is_file = isinstance(value, dict)
    if field.kind in ("image", "audio") and not is_file:
        raise Refusal(400, f"No file is chosen for {field.name}. Choose {field.hint}.")
    if is_file and field.kind in ("image", "audio", "table"):
        content: bytes = array_from_json([value], "BYTES", field.name)[0]
        return content
    if not isinstance(value, str):
        raise Refusal(400, OUTDATED)
    return value


def _read_values(values: Values, model: Any) -> tuple[Arrays, list[str]]:
    first = model.inputs[0]
    if _is_forecast(model):
        table = _read_history(values[HISTORY], model)
        inputs, notes = read_columns(table, table_columns(model))
        return inputs, [*table.notes, *notes]
    # Unlike JSON, this table has no fixed decimal mark, so its cells mean what they do in CSV.
    record = CsvTable((*values,), [(*values.values(),)], [1], row_word="record")
    if columns := table_columns(model):
        try:
            inputs, notes = read_columns(record, columns)
        except JobError as error:
            raise JobError(_about_fields(str(error))) from None
        return inputs, [*map(_about_fields, notes)]
    if first.content == "record":
        return {first.name: record_cells(record)}, []
    if not _may_read_pairs(model):
        return {spec.name: _read_tensor(values[spec.name], spec) for spec in model.inputs}, []
    if values[TEXT_PAIR].strip() or len(first.shape) > 1:
        return {name: _one_sample(name, text) for name, text in values.items()}, []
    return {first.name: _one_sample(TEXT, values[TEXT])}, []


def _about_fields(message: str) -> str:
    """Reword a message of the table's readers for a form, which has no rows or columns."""
    message = message.replace(" in record 1", "").replace("remove its row", "leave it empty")
    message = re.sub(
        r"^The table has (.*), column (.*?), where", r"The field \2 has \1, where", message
    )
    return re.sub(r"\b([Tt]he) column\b", r"\1 field", message)


def _one_sample(name: str, value: str | bytes) -> NDArray[Any]:
    if isinstance(value, str) and not value.strip():
        raise JobError(f"The field {name} is empty. Enter a text.")
    return as_objects([value])


def _read_history(value: str | bytes, model: Any) -> CsvTable:
    if not value.strip():
        raise JobError("A forecast needs past rows. Choose a CSV file, or paste the rows.")
    if isinstance(value, bytes):
        if value.startswith(ZIP_AND_PARQUET):
            raise JobError("This page reads tables as text. Choose a CSV file, or paste the rows.")
        value = parse_text(as_unicode(value, model.spec.encoding or ""), "a table", str)
    file = Piece(Path("history.csv"), HISTORY, rows=[value], skips_sums=model.spec.skips_sums)
    return read_records(file, model.columns, known_values(model.spec.inputs))


def _read_tensor(value: str | bytes, spec: TensorSpec) -> NDArray[Any]:
    if spec.datatype == "BYTES":
        return _one_sample(spec.name, value)
    try:
        numbers = orjson.loads(value)
    except orjson.JSONDecodeError:
        raise JobError(
            f"The field {spec.name} does not hold a list of numbers. Write it like [0, 1.5, 2]."
        ) from None
    return fit_array(numbers if isinstance(numbers, list) else [numbers], spec)
