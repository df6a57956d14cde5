"""Parses the JSON of a request, with errors that name the invalid field."""

from __future__ import annotations

from typing import Any

import orjson
from pydantic import ConfigDict, ValidationError
from pydantic_core import from_json

from coterie.config.validation import quoted_value
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal

STRICT = ConfigDict(strict=True)  # rejects numbers in quotes


def parse_json(text: Body) -> Any:
    """Parse JSON, accepting the NaN and Infinity that Python clients write.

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
        start = quoted_value(text[:40].decode(errors="replace"))
        detail = f"starts with {start}" if text else "is empty"
        raise Refusal(400, f"The body is not valid JSON ({error}). It {detail}.") from None


def explain(error: ValidationError) -> str:
    """Describe the first validation error of a request, with the path of its field.

    >>> from pydantic import TypeAdapter
    >>> try:
    ...     TypeAdapter(dict[str, list[int]]).validate_python({"shape": [1, "a"]})
    ... except ValidationError as error:
    ...     explain(error)
    "shape[1] must be a valid integer, not 'a'."
    """
    first = error.errors()[0]
    path = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in first["loc"])
    field = path.removeprefix(".") or "The body"
    if first["type"] == "missing":
        return f"The field {field} is missing."
    expected = first["msg"].partition(" should be ")[2].partition(",")[0] or first["msg"]
    return f"{field} must be {expected}, not {quoted_value(first['input'])}."
