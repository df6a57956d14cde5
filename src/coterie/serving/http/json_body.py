"""Reads JSON of requests; errors name the field, what was expected and what was found."""

from __future__ import annotations

from typing import Any

import orjson
from pydantic import ConfigDict, ValidationError
from pydantic_core import from_json

from coterie.config.validation import quoted_value
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal

STRICT = ConfigDict(strict=True)  # a number in quotes is no number


def parse_json(text: Body) -> Any:
    """The value of a JSON text, which may hold NaN and Infinity, as clients in Python write them.

    >>> parse_json(b'{"instances": [NaN]}')
    {'instances': [nan]}
    """
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return _parse_with_nan(text)


def _parse_with_nan(text: Body) -> Any:
    try:
        return from_json(text)
    except ValueError as error:
        found = quoted_value(text[:40].decode(errors="replace")) if text else "an empty body"
        raise Refusal(400, f"expected JSON, found {found}: {error}") from None


def explain(error: ValidationError) -> str:
    """The first problem of a request, with the field as a program would write it.

    >>> from pydantic import TypeAdapter
    >>> try:
    ...     TypeAdapter(dict[str, list[int]]).validate_python({"shape": [1, "a"]})
    ... except ValidationError as error:
    ...     explain(error)
    "shape[1]: expected a valid integer, found 'a'"
    """
    first = error.errors()[0]
    path = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in first["loc"])
    field = path.removeprefix(".") or "the body"
    if first["type"] == "missing":
        return f"expected the field {field}, found none"
    expected = first["msg"].partition(" should be ")[2].partition(",")[0] or first["msg"]
    return f"{field}: expected {expected}, found {quoted_value(first['input'])}"
