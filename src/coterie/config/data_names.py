"""How commands and job files name data: files, parts of files, patterns and Hub datasets."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import Annotated

from pydantic import AfterValidator, Field

from coterie.config.text_encoding import standard_name

DataNames = str | Annotated[list[str], Field(min_length=1)]
Encoding = Annotated[str, AfterValidator(standard_name)]

HUB_PREFIX = "hf://datasets/"
COMPRESSIONS = (".gz", ".bz2", ".xz", ".zst", ".zip")
_PART = re.compile(r"(.*?\.(?:xlsx|zip))#(.+)", re.IGNORECASE | re.DOTALL)


def listed(names: str | Sequence[str]) -> list[str]:
    """Return one name or several as a list."""
    return [names] if isinstance(names, str) else [*names]


def is_on_hub(name: str) -> bool:
    """Check whether a name refers to the Hub, even after `Path` has merged its slashes."""
    return name.startswith(("hf:/", "hf:\\"))


def split_part(name: str) -> tuple[str, str]:
    """Separate a file from the sheet or archive member that follows it.

    >>> split_part("book.xlsx#May"), split_part("run#2.csv")
    (('book.xlsx', 'May'), ('run#2.csv', ''))
    """
    return (found[1], found[2]) if (found := _PART.fullmatch(name)) else (name, "")


def uncompressed(name: str) -> PurePath:
    """Return the name of a file without the suffix of its compression."""
    path = PurePath(name)
    return path.with_suffix("") if path.suffix.lower() in COMPRESSIONS else path
