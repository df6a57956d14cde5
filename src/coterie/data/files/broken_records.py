"""Finds the records of a damaged JSON document, and the intact cells of a damaged record."""

from __future__ import annotations

import json
import re

MAX_END_CHARS = 2000  # of a record, in which intact fields are looked for
_STRING = r'"[^"\\\n]*(?:\\.[^"\\\n]*)*"'
# Only a string before a delimiter counts, so that an open quote does not hide the next record.
_TOKEN = re.compile(rf"{_STRING}(?=\s*[,:\]}}])|\\.|[\[\]{{}},]")
_FIELD = rf"\s*{_STRING}\s*:\s*(?:{_STRING}|[-+.\w]+)\s*"
_FIRST_FIELDS = re.compile(rf"\s*\{{((?:{_FIELD},)*)")
_LAST_FIELDS = re.compile(rf"((?:,{_FIELD})+)\}}\s*\Z")
_WRAPPED_LIST = re.compile(r'\{\s*"(?:instances|data)"\s*:\s*(\[.*\])\s*\}', re.DOTALL)


def json_records(text: str) -> list[str]:
    """Return the text of each record, or an empty list if their boundaries are uncertain.

    >>> json_records('[{"a": "open}, {"a": 2}]'), json_records('{"a": [1, 2]}')
    (['{"a": "open}', '{"a": 2}'], ['{"a": 1}', '{"a": 2}'])
    """
    text = text.strip()
    if wrapped := _WRAPPED_LIST.fullmatch(text):
        text = wrapped[1]
    return _list_items(text) if text.startswith("[") else _transposed(text)


def _list_items(text: str) -> list[str]:
    items = []
    depth = 0
    start = 1
    for token in _TOKEN.finditer(text):
        sign = text[token.start()]
        depth += (sign in "[{") - (sign in "]}")
        if depth == 0 or (depth == 1 and sign == ","):
            items.append(text[start : token.start()].strip())
            start = token.end()
        if depth == 0:
            break
    # Only the brackets around a damaged item show that it is a single record.
    are_whole = all(each[:1] + each[-1:] in ("{}", "[]") or is_json(each) for each in items)
    return items if are_whole and depth == 0 and start == len(text) else []


def _transposed(text: str) -> list[str]:
    """Return the records of an object that holds a column in each field, as pandas writes it."""
    try:
        fields = json.loads(text, object_pairs_hook=_without_repeats)
    except ValueError, RecursionError:
        return []
    if not (fields and isinstance(fields, dict)):
        return []
    columns = [dict(enumerate(c)) if isinstance(c, list) else c for c in fields.values()]
    if not all(isinstance(each, dict) and each.keys() == columns[0].keys() for each in columns):
        return []
    rows = ([column[key] for column in columns] for key in columns[0])
    return [json.dumps(dict(zip(fields, row, strict=True)), ensure_ascii=False) for row in rows]


def _without_repeats(pairs: list[tuple[str, object]]) -> dict[str, object]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("a field occurs twice")
    return fields


def is_json(text: str) -> bool:
    """Check whether a text is one valid JSON value."""
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return False
    return True


def intact_json(record: str) -> str:
    """Reduce an invalid JSON object to the simple fields before and after its damage.

    >>> intact_json('{"a": 1, "text": "open, "id": 7}')
    '{"a": 1, "id": 7}'
    """
    if is_json(record) or not (first := _FIRST_FIELDS.match(record)):
        return record
    last = _LAST_FIELDS.search(record, max(first.end(), len(record) - MAX_END_CHARS))
    # The last fields of a record that was cut off could be those of an inner object.
    later = last[1] if last and record.count("{") == 1 else ""
    return "{" + (first[1].removesuffix(",") + later).removeprefix(",") + "}"


def intact_csv(record: str, separator: str, width: int) -> str:
    """Empty the cell that has an open quote. Later cells are counted from the record's end.

    >>> intact_csv('1,"open, and long,7', ",", 3)
    '1,"",7'
    """
    sep = re.escape(separator)
    cell = re.compile(rf'{sep}("[^"]*(?:""[^"]*)*"(?={sep}|\Z)|[^{sep}]*)')
    cells = cell.findall(separator + record.strip("\r\n"))
    for place, text in enumerate(cells):
        if text.startswith('"') and text.count('"') % 2:
            num_later = max(0, width - place - 1) if len(cells) >= width else 0
            return separator.join([*cells[:place], '""', *cells[len(cells) - num_later :]])
    return record
