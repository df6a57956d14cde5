"""Keeps spreadsheets from evaluating the text in a CSV cell as a formula."""

from __future__ import annotations

import re

_NUMBER = re.compile(r"[-+]\d+(\.\d+)?([eE][-+]?\d+)?")


def escape_formula(text: str) -> str:
    """Put an apostrophe before a text that a spreadsheet would evaluate.

    >>> [escape_formula(text) for text in ("=1+1", " @SUM(A1)", "-1", "-1+1", "cat")]
    ["'=1+1", "' @SUM(A1)", '-1', "'-1+1", 'cat']
    """
    is_formula = text.lstrip().startswith(("=", "+", "-", "@")) and not _NUMBER.fullmatch(text)
    return f"'{text}" if is_formula else text
