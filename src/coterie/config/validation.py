"""Validation of the values in a file, with errors that name the key, the problem and the remedy."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from coterie.errors import JobError

_MAPPING = "a mapping"
_PLAIN_TYPES = {"model_type": _MAPPING, "dict_type": _MAPPING, "invalid-json-value": "plain values"}


def validate[T: BaseModel](
    model: type[T], data: Mapping[str, Any], source: str, subject: str, remedy: str
) -> T:
    """Return `data` as an instance of `model`, or raise a JobError that starts with `source`."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        raise JobError(f"{source}: {error_sentence(error, data, model, subject, remedy)}") from None


def error_sentence(
    error: ValidationError,
    data: Mapping[str, Any],
    model: type[BaseModel],
    subject: str,
    remedy: str,
) -> str:
    """Describe the first problem in `data`.

    `subject` names what the file describes, and `remedy` says what to do about an invalid value.

    >>> class Tea(BaseModel, extra="forbid"):
    ...     minutes: int
    >>> try:
    ...     Tea.model_validate({"minute": 3})
    ... except ValidationError as error:
    ...     error_sentence(error, {"minute": 3}, Tea, "the tea", "correct it")
    "Unknown key 'minute' in the tea. Did you mean 'minutes'?"
    """
    # A mistyped key is also a missing one: report the typing error.
    problems = sorted(error.errors(), key=lambda problem: problem["type"] != "extra_forbidden")
    first = problems[0]
    path = _key_path(first, data)
    where = ".".join(map(str, path))
    match first["type"]:
        case "extra_forbidden":
            return _unknown_key(path, model, subject, first["loc"])
        case "missing":
            return f"The key `{where}` is missing. Add it."
        case "value_error":
            text = str(first["ctx"]["error"])
            return f"{where}: {text}" if where else text
    alike = [p for p in problems if _key_path(p, data) == path]
    wanted = " or ".join(dict.fromkeys(map(_requirement, alike))).replace(" or be ", " or ")
    if is_quoted_number(first["input"]) and first["type"] in ("int_type", "float_type"):
        remedy = f"Write it without quotes: {first['input']}"
    remedy = remedy[:1].upper() + remedy[1:].removesuffix(".")
    return f"`{where}` must {wanted}, but is {quoted_value(first['input'])}. {remedy}."


def is_quoted_number(value: object) -> bool:
    """Return whether a value is a string that holds a finite number.

    >>> is_quoted_number("1e-1"), is_quoted_number(0.1), is_quoted_number("auto")
    (True, False, False)
    """
    if not isinstance(value, str):
        return False
    try:
        return math.isfinite(float(value))
    except ValueError:
        return False


def quoted_value(found: object) -> str:
    """Quote a value for an error message, and shorten it if it is long.

    >>> quoted_value(None), quoted_value([1, 2])
    ('empty', '[1, 2]')
    """
    text = "empty" if found is None else repr(found)
    return text if len(text) <= 60 else f"{text[:57]}..."


def _key_path(problem: ErrorDetails, data: object) -> tuple[int | str, ...]:
    # Pydantic's location also names the members of unions, which are not keys of the file.
    path: list[int | str] = []
    for key in problem["loc"]:
        try:
            data = data[key]  # type: ignore[index]
        except KeyError, IndexError, TypeError:
            continue
        path.append(key)
    return (*path, problem["loc"][-1]) if problem["type"] == "missing" else tuple(path)


def _unknown_key(
    path: Sequence[int | str], model: type[BaseModel], subject: str, loc: Sequence[int | str]
) -> str:
    *parents, found = map(str, path)
    for key in parents:
        model = _model_at(model, key, loc)
    named = model.model_fields.items()
    known = [str(field.validation_alias or name) for name, field in named]
    place = f"`{'.'.join(parents)}`" if parents else subject
    similar = difflib.get_close_matches(found, known, n=1)
    hint = f"Did you mean {similar[0]!r}?" if similar else f"The valid keys are {', '.join(known)}."
    if {"call", "with"} <= set(known):
        hint += " Arguments of the call go under `with`."
    return f"Unknown key {found!r} in {place}. {hint}"


def _model_at(model: type[BaseModel], key: str, loc: Sequence[int | str]) -> type[BaseModel]:
    """Return the model of a key. For a union, choose the one whose kind appears in `loc`."""
    field = model.model_fields.get(key)
    pending = [field.annotation] if field else []  # names that users choose are not fields
    found: list[type[BaseModel]] = []
    while pending:
        kind = pending.pop()
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            found.append(kind)
        pending.extend(get_args(kind))
    matching = [each for each in found if (f := each.model_fields.get("kind")) and f.default in loc]
    return (matching or found or [model])[0]


def _requirement(problem: ErrorDetails) -> str:
    """Return the words that follow "must", such as "be greater than 0"."""
    if problem["type"] in _PLAIN_TYPES:
        return f"be {_PLAIN_TYPES[problem['type']]}"
    if match := re.match(r"\w+ should (.*?)( after validation.*)?$", problem["msg"]):
        return match[1]
    return f"be valid ({problem['msg']})"
