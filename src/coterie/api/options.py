"""Checks keyword arguments, as the command line checks the options of a command."""

from __future__ import annotations

from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, get_type_hints

import numpy as np
from pydantic import TypeAdapter, ValidationError

from coterie.errors import JobError


def checked_options(function: str, given: Mapping[str, Any], declared: type) -> dict[str, Any]:
    """Return the options that are not None. Raise JobError for a wrong name, type or value."""
    hints, checked = get_type_hints(declared, include_extras=True), {}
    for name, value in given.items():
        if name not in hints:
            similar = "".join(f"Did you mean {n!r}? " for n in get_close_matches(name, hints, n=1))
            raise JobError(
                f"{function}() has no option {name!r}. {similar}Its options are "
                f"{', '.join(sorted(hints))}."
            )
        if value is None:
            continue
        plain = value.item() if isinstance(value, np.generic) else value
        try:
            checked[name] = TypeAdapter(hints[name]).validate_python(plain, strict=True)
        except ValidationError as error:
            problem = error.errors()[0]["msg"].replace("Input", "It", 1)
            raise JobError(f"`{name}` is {value!r:.60}. {problem}.") from None
    return checked
