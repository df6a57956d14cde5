"""Writes commands that a user can paste into this machine's shell."""

from __future__ import annotations

import re
import shlex
import sys


def shell_words(*words: object) -> str:
    """Return the words of a command, with the quotes that they need."""
    quote = _quote_for_windows if sys.platform == "win32" else shlex.quote
    return " ".join(quote(str(word)) for word in words)


def _quote_for_windows(word: str) -> str:
    """Quote for both cmd.exe and PowerShell if that is possible, and otherwise for PowerShell."""
    if re.fullmatch(r"[\w./:=+-]+", word):
        return word
    if not re.search(r'[$`%"\u201c-\u201e]|\\$', word):
        return f'"{word}"'
    # PowerShell also takes typographic quotation marks for quotes.
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word) + "'"
