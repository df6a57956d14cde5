"""Reads the records of a file of fine-tuning data, each with its place in the file."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

from coterie.data.files.data_file import DataFile
from coterie.data.samples.json_samples import parse_json
from coterie.data.tables.csv_table import MAX_TITLE_ROWS, CsvText, parse_csv
from coterie.data.tables.records import as_records, read_parquet
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import (
    CONTEXTS,
    CONVERSATIONS,
    FORMS,
    KNOWN_FORMS,
    NAME_COLUMNS,
    PROMPTS,
    SYSTEM_PROMPTS,
    are_messages,
    field_name,
)
from coterie.llm.training_data.chat_transcripts import Document

FENCE = "```"
_LIST_SEPARATOR = re.compile(r"[\s,]*")

Forms = Sequence[Sequence[str]]
Records = list[tuple[str, Any]]  # each record with its place, such as "line 3"


def read_records(file: DataFile, forms: Forms) -> tuple[Records, list[str]]:
    """Return the records and warnings. The header of a table has the names of one of `forms`."""
    suffix = file.suffix
    parsers: dict[str, Callable[[str, Forms], tuple[Records, list[str]]]] = {
        **dict.fromkeys((".jsonl", ".ndjson"), partial(_json_records, is_lines=True)),
        ".json": _json_records,
        **dict.fromkeys((".csv", ".tsv"), _table_records),
        ".xlsx": partial(_table_records, is_sheet=True),
        **dict.fromkeys((".txt", ".md"), _text_records),
    }
    file.path.stat()
    if suffix == ".parquet":
        return _parquet_records(file), []
    if suffix not in parsers:
        raise JobError("Use a .jsonl, .json, .csv, .tsv, .xlsx, .parquet or .txt file as the data.")

    def parse(text: str) -> tuple[Records, list[str]]:
        if not text.strip():
            raise JobError("The file is empty. Check its path.")
        return parsers[suffix](text.replace("\r\n", "\n").replace("\r", "\n"), forms)

    return file.parse("the data", parse)


def _json_records(text: str, forms: Forms, is_lines: bool = False) -> tuple[Records, list[str]]:
    parsed = parse_json(text, is_lines)
    content = parsed.content
    lines = parsed.lines
    if not isinstance(content, list):
        records, others = _unwrap(content, forms)
        note = f"These fields beside the list of records are not used: {', '.join(others):.400}."
        return _numbered("record", records), [note] if others else []
    if are_messages(content):
        return _numbered("record", [content]), []
    lines = lines or tuple(_item_lines(text, len(content)))
    if len(set(lines)) < len(lines):
        return _numbered("record", content), []
    return [(f"line {line}", record) for line, record in zip(lines, content, strict=True)], []


def _item_lines(text: str, count: int) -> Iterator[int]:
    """Yield the line on which each item of a valid JSON list starts."""
    decoder = json.JSONDecoder(parse_int=float)
    end = text.index("[") + 1
    counted = 0
    line = 1
    for _ in range(count):
        gap = _LIST_SEPARATOR.match(text, end)
        start = gap.end() if gap else end
        line = line + text.count("\n", counted, start)
        counted = start
        yield line
        end = decoder.raw_decode(text, start)[1]


def _unwrap(content: object, forms: Forms) -> tuple[list[Any], list[str]]:
    """Return the records of `{"data": [...]}` or of pandas' `to_json`, and the other fields."""
    if not isinstance(content, dict) or not content:
        return [content], []
    columns = [*content.values()]
    if all(isinstance(each, dict) and each.keys() == columns[0].keys() for each in columns):
        return [{name: each[row] for name, each in content.items()} for row in columns[0]], []
    lists = [name for name, value in content.items() if isinstance(value, list)]
    if len(lists) != 1:
        return [content], []
    items = content[lists[0]]
    has_form = any(set(map(field_name, content)).issuperset(form) for form in forms)
    is_wrapper = not has_form or (lists[0] in (*CONVERSATIONS, "text") and not are_messages(items))
    others = [name for name in content if name != lists[0]]
    return (list(items), others) if is_wrapper else ([content], [])


def _numbered(word: str, records: Sequence[Any]) -> Records:
    return [(f"{word} {number}", record) for number, record in enumerate(records, start=1)]


def _find_header(text: str, forms: Forms, num_rows: int) -> list[str]:
    """Return the cells that name a known form in the first rows of a table."""
    rows = [
        {field_name(cell): cell for cell in row}
        for candidate in CsvText.candidates(text, has_text=True)
        for row in candidate.preview()[:num_rows]
    ]
    found = ([row[n] for n in form] for form in forms for row in rows if row.keys() >= set(form))
    return next(found, [])


def _table_records(text: str, forms: Forms, is_sheet: bool = False) -> tuple[Records, list[str]]:
    if not (wanted := _find_header(text, forms, MAX_TITLE_ROWS)):
        first_line = text.strip().partition("\n")[0]
        needed = KNOWN_FORMS if forms[0] == FORMS[0] else ", ".join(forms[0])
        raise JobError(
            f"The table starts with {first_line!r:.80}, but needs a header with the columns "
            f"{needed}. {NAME_COLUMNS}"
        )
    if text.lstrip().startswith(FENCE):  # The end of a Markdown code block is not a record.
        text = text.rstrip().removesuffix(f"\n{FENCE}") + "\n"
    table = parse_csv(text, wanted, texts=[*wanted, *PROMPTS, *CONTEXTS, *SYSTEM_PROMPTS])
    names = [name or f"column {number}" for number, name in enumerate(table.names, start=1)]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise JobError(f"The column {repeated[0]} occurs more than once. Rename all but one.")
    places = [f"line {line}" for line in table.line_numbers]
    if is_sheet:  # A line break within quotes is part of a cell, and does not start a row.
        num_quotes = accumulate(line.count('"') for line in text.split("\n"))
        rows = [*accumulate((1 - num % 2 for num in num_quotes), initial=1)]
        places = [f"row {rows[line - 1]}" for line in table.line_numbers]
    records = [
        (place, {n: c for n, c in zip(names, row, strict=True) if c or n in table.names})
        for place, row in zip(places, table.rows, strict=True)
    ]
    return records, [*table.notes]


def _text_records(text: str, forms: Forms) -> tuple[Records, list[str]]:
    """Read one document, unless the file holds JSON or a table, as spreadsheets save them."""
    if re.match(r'\s*(\[\s*)?\{\s*"', text):
        return _json_records(text, forms)
    if len(_find_header(text.lstrip().partition("\n")[0], forms, 1)) > 1:
        return _table_records(text, forms)
    return [("line 1", {"text": Document(text.strip("\n"))})], []


def _parquet_records(file: DataFile) -> Records:
    rows = as_records(read_parquet(file, None))
    return _numbered("row", [{k: without_nulls(v) for k, v in row.items()} for row in rows])


def without_nulls(value: Any) -> Any:
    """Remove null fields, with which Parquet gives each object the fields of all other rows."""
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return [without_nulls(each) for each in value] if isinstance(value, list) else value
