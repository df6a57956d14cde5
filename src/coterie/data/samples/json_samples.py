"""Reads samples from JSON and JSON Lines, and names the record and field of a wrong value."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.data.samples.arrays import TensorSpec
from coterie.data.tables.csv_table import TEXT_COLUMN, find_columns, readings
from coterie.errors import JobError, quoted_json

MAX_ID_DIGITS = 640  # Python may refuse to convert more.
_NAME_FIELDS = "Add it, or name the fields to read with --use 'columns=[NAME, ...]'."


@dataclass(frozen=True)
class JsonSamples:
    """The parsed content of a file. For JSON Lines, `lines` holds the line of each record."""

    content: Any
    lines: tuple[int, ...] = ()

    def inputs(
        self, specs: Sequence[TensorSpec], columns: Sequence[str]
    ) -> tuple[list[Any], int | None]:
        """Return the values of each input, and the number of samples if the file fixes it."""
        content = self.content
        if isinstance(content, dict):
            content = content.get("instances", content)  # as TensorFlow Serving's clients write it
        if isinstance(content, dict):
            return _by_field(content, specs, columns)
        if not isinstance(content, list) or not content:
            raise JobError(
                f"The file holds {quoted_json(content)} instead of a list of samples. Put the "
                "samples in a list."
            )
        places = [f"line {n}" for n in self.lines] or _record_names(len(content))
        if isinstance(content[0], dict):
            return _by_record(content, places, specs, columns), len(content)
        if len(specs) > 1:
            raise JobError(
                f"The model has the inputs {', '.join(spec.name for spec in specs)}. Write each "
                "sample as an object with these fields."
            )
        values = _check_column(content, specs[0], places)
        return [values], len(values) if self.lines else None

    def rows(self, names: Sequence[str], by_position: bool = True) -> list[Sequence[Any]]:
        """Return the named fields of each record. With `by_position`, it may be a list of them."""
        content = self.content
        if isinstance(content, dict):
            content = content.get("instances", content)
        if isinstance(content, dict):
            fields = _columns_of(content, names)
            if all(isinstance(values, list) for values in fields):
                _check_lengths(names, fields)
                content = [list(row) for row in zip(*fields, strict=True)]
                by_position = True
            else:
                content = [content]
        if not isinstance(content, list) or not content:
            raise JobError(
                f"The file holds {quoted_json(content)} instead of a list of records. Put the "
                "records in a list."
            )
        places = [f"line {n}" for n in self.lines] or _record_names(len(content))
        remedy = "Add it, with null for a missing value."
        return [
            record
            if by_position and isinstance(record, list) and len(record) == len(names)
            else _fields(record, names, place, remedy)
            for record, place in zip(content, places, strict=True)
        ]


def parse_json(text: str, is_lines: bool = False) -> JsonSamples:
    """Parse JSON Lines or a JSON document. Either may have the other's file extension."""
    unified = text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text
    lines = {
        number: value
        for number, line in enumerate(unified.split("\n"), start=1)
        if (value := line.lstrip("\ufeff").strip())  # concatenated files each start with a BOM
    }
    if not lines:
        raise JobError("The file is empty. Check its path.")
    first = next(iter(lines.values()))
    if is_lines and first not in ("[", "{") and not first.startswith("[{"):
        return _parse_lines(lines)
    try:
        return JsonSamples(_loads(text))
    except json.JSONDecodeError as error:
        if error.msg == "Extra data" and text[: error.pos].strip() == first:
            return _parse_lines(lines)
        raise _invalid(error, error.lineno) from None


def _parse_lines(lines: Mapping[int, str]) -> JsonSamples:
    records = []
    for number, line in lines.items():
        try:
            records.append(_loads(line))
        except json.JSONDecodeError as error:
            raise _invalid(error, number) from None
        except JobError as error:
            raise JobError(f"Line {number}: {error}") from None
    return JsonSamples(records, tuple(lines))


def _loads(text: str) -> Any:
    try:
        return json.loads(text, object_pairs_hook=_unique_fields, parse_int=_parse_int)
    except RecursionError:
        raise JobError("The JSON is nested too deeply. Check the file.") from None


class _LongInteger(float):
    def __init__(self, digits: str) -> None:
        self.digits = digits


def as_id(value: Any) -> Any:
    """Return a whole number exactly even if it is too large for a tensor, or else the value."""
    if not isinstance(value, _LongInteger):
        return value
    return int(value.digits) if len(value.digits) <= MAX_ID_DIGITS else value.digits


def _parse_int(text: str) -> int | float:
    return int(text) if len(text) <= 20 and -(2**63) <= int(text) < 2**63 else _LongInteger(text)


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise JobError(
            f"The field {name!r} occurs twice in {quoted_json(fields)}. Remove one of them."
        )
    return fields


def _invalid(error: json.JSONDecodeError, line: int) -> JobError:
    near = error.doc[max(error.pos - 20, 0) : error.pos + 20]
    return JobError(
        f"Line {line} is not valid JSON: {error.msg.removesuffix(' at')} at column {error.colno}, "
        f"near {near!r}. Correct it."
    )


def _record_names(count: int) -> list[str]:
    return [f"record {number}" for number in range(1, count + 1)]


def _field_names(
    record: Mapping[str, Any], specs: Sequence[TensorSpec], columns: Sequence[str]
) -> Sequence[str]:
    """Return the fields that hold the model's input, judging by the first record."""
    names = [spec.name for spec in specs]
    if columns:
        is_whole_input = all(name in record for name in names) and columns[0] not in record
        return names if is_whole_input else columns
    is_text = len(specs) == 1 and specs[0].content == "text"
    return [TEXT_COLUMN] if is_text and (TEXT_COLUMN in record or names[0] not in record) else names


def _fields(record: Any, names: Sequence[str], place: str, remedy: str = _NAME_FIELDS) -> list[Any]:
    if not isinstance(record, dict):
        raise JobError(
            f"The file has {quoted_json(record)} in {place}, where an object is needed. Write "
            "all samples in the same form."
        )
    if all(name in record for name in names):
        return [record[name] for name in names]
    try:
        values = [*record.values()]
        return [values[n] for n in find_columns([*record] or [""], names)]
    except JobError:
        missing = ", ".join(name for name in names if name not in record)
        raise JobError(
            f"There is no field {missing:.200} in {place}, which has "
            f"{', '.join(record) or 'no fields':.200}. {remedy}"
        ) from None


def _by_record(
    records: Sequence[Any],
    places: Sequence[str],
    specs: Sequence[TensorSpec],
    columns: Sequence[str],
) -> list[Any]:
    names = _field_names(records[0], specs, columns)
    rows = [_fields(record, names, place) for record, place in zip(records, places, strict=True)]
    return _arrange(names, [*zip(*rows, strict=True)], places, specs)


def _by_field(
    content: Mapping[str, Any], specs: Sequence[TensorSpec], columns: Sequence[str]
) -> tuple[list[Any], int | None]:
    """Read an object that is a single record, or that has a list of all samples in each field."""
    names = _field_names(content, specs, columns)
    fields = _columns_of(content, names)
    if not all(isinstance(values, list) for values in fields):
        return _by_record([content], _record_names(1), specs, columns), 1
    if names is not columns and len(specs) > 1:  # each may be a single sample without a batch axis
        return [
            _check_column(values, spec, _record_names(len(values)), f", field {name}")
            for name, values, spec in zip(names, fields, specs, strict=True)
        ], None
    _check_lengths(names, fields)
    count = len(fields[0])
    return _arrange(names, fields, _record_names(count), specs), count if names is columns else None


def _columns_of(content: Mapping[str, Any], names: Sequence[str]) -> list[Any]:
    fields = _fields(content, names, "the top-level object")
    if all(isinstance(values, dict) and values.keys() == fields[0].keys() for values in fields):
        return [[values[row] for row in fields[0]] for values in fields]  # as pandas writes them
    return fields


def _check_lengths(names: Sequence[str], fields: Sequence[Sequence[Any]]) -> None:
    for name, values in zip(names, fields, strict=True):
        if len(values) != len(fields[0]):
            raise JobError(
                f"The field {name} has {len(values)} values, but {names[0]} has {len(fields[0])}. "
                "Give each field one value per sample."
            )


def _arrange(
    names: Sequence[str],
    fields: Sequence[Sequence[Any]],
    places: Sequence[str],
    specs: Sequence[TensorSpec],
) -> list[Any]:
    """Give each input its field, or join all fields into the rows of a single input."""
    is_one_each = len(names) == len(specs)
    checked = [
        _check_column(values, specs[n if is_one_each else 0], places, f", field {name}")
        for n, (name, values) in enumerate(zip(names, fields, strict=True))
    ]
    return checked if is_one_each else [[list(row) for row in zip(*checked, strict=True)]]


def _check_column(
    values: Sequence[Any], spec: TensorSpec, places: Sequence[str], field: str = ""
) -> list[Any]:
    check = _as_text if spec.datatype == "BYTES" else _as_numbers
    checked = [check(value, place + field) for value, place in zip(values, places, strict=True)]
    for value, place in zip(checked, places, strict=True):
        if _shape(value) != _shape(checked[0]):
            raise JobError(
                f"The sample in {place}{field} has the shape {_shape(value)}, but the first one "
                f"has {_shape(checked[0])}. Give all samples the same shape."
            )
    return checked


def _shape(value: Any) -> list[int]:
    return [len(value), *(_shape(value[0]) if value else [])] if isinstance(value, list) else []


def _as_text(value: Any, place: str) -> Any:
    if isinstance(value, list):
        return [_as_text(item, place) for item in value]
    if not isinstance(value, str):
        raise JobError(
            f"The file has {quoted_json(value)} in {place}, where a text is needed. Correct "
            "the value."
        )
    check_characters(value, f" in {place}")
    return value


def check_characters(text: str, where: str = "") -> None:
    """Raise JobError for a lone surrogate, which JSON can write but a tokenizer cannot read."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise JobError(
            f"The text contains the broken character {text[error.start]!a}{where}. Remove it."
        ) from None


def _as_numbers(value: Any, place: str) -> Any:
    if isinstance(value, list):
        items = [_as_numbers(item, place) for item in value]
        if any(_shape(item) != _shape(items[0]) for item in items):
            raise JobError(f"The lists in {place} have unequal lengths. Give them the same length.")
        return items
    number = readings(value)[0] if isinstance(value, str) and "," not in value else value
    if not isinstance(number, int | float) or not math.isfinite(number):
        raise JobError(
            f"The file has {quoted_json(value)} in {place}, where a number is needed. Correct "
            "the value, or remove its record."
        )
    return number
