"""Checks the keyword arguments of Python functions, as a command checks its options."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from difflib import get_close_matches
from typing import Any, get_type_hints

import numpy as np
from pydantic import TypeAdapter, ValidationError

from coterie.errors import JobError


def check_names(
    function: str,
    given: Iterable[str],
    known: Collection[str],
    advice: Mapping[str, str] | None = None,
    parameters: Collection[str] = (),
) -> None:
    """Raise JobError for an unknown keyword argument, and suggest what may have been meant.

    `advice` holds the remedies for common mistakes, and `parameters` the function's other names.
    """
    for name in given:
        if name in known:
            continue
        if advice and name in advice:
            remedy = advice[name]
        elif similar := get_close_matches(name, [*known, *parameters], n=1):
            remedy = f"Did you mean {similar[0]!r}?"
        else:
            remedy = f"Its options are {', '.join(sorted(known))}."
        raise JobError(f"{function}() has no option {name!r}. {remedy}")


def checked_options(function: str, given: Mapping[str, Any], declared: type) -> dict[str, Any]:
    """Return the options that are not None. Raise JobError for a wrong name, type or value."""
    hints = get_type_hints(declared, include_extras=True)
    checked = {}
    check_names(function, given, hints)
    for name, value in given.items():
        if value is None:
            continue
        plain = value.item() if isinstance(value, np.generic) else value
        try:
            checked[name] = TypeAdapter(hints[name]).validate_python(plain, strict=True)
        except ValidationError as error:
            problem = error.errors()[0]["msg"].replace("Input", "It", 1)
            raise JobError(f"`{name}` is {value!r:.60}. {problem}.") from None
    return checked
