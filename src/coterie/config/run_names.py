"""The names of runs, which may be in any script and are also the names of folders."""

from __future__ import annotations

import re
import unicodedata

BASE_FILES_FOLDER = "base-model-files"  # within the folder of a run
MAX_CHARS = 64
MAX_BYTES = 192  # File names have at most 255 bytes, and some add a suffix to the run's name.


def is_run_name(name: str) -> bool:
    """Check that a name has only letters, digits, '-' and '_', and is not too long.

    >>> [is_run_name(name) for name in ("房价-2", "मूल्य", "-a", "a b", "../a")]
    [True, True, False, False, False]
    """
    is_short = len(name) <= MAX_CHARS and len(name.encode(errors="replace")) <= MAX_BYTES
    return is_short and name[:1].isalnum() and all(_is_in_word(c) or c == "-" for c in name)


def run_name_like(text: str) -> str:
    """Return a valid name that resembles a text, and leaves room for a number.

    >>> run_name_like("My people (2)"), run_name_like("房价【北京】"), run_name_like("()")
    ('My-people-2', '房价-北京', 'model')
    """
    composed = unicodedata.normalize("NFC", text)  # macOS stores é in file names as two characters.
    words = "".join(c if _is_in_word(c) else " " for c in composed).split()
    name = re.sub(r"^[\W_]+", "", "-".join(words)).rstrip("-_")[: MAX_CHARS - 8]
    return name.encode()[: MAX_BYTES - 8].decode(errors="ignore") or "model"


def script_run_name(stem: str) -> str:
    """Return the name of a script's runs, which is in ASCII if that gives a valid name.

    `--resume` finds a script's run by this name, so the rule must not change.

    >>> script_run_name("train.v2"), script_run_name("训练")
    ('train-v2', '训练')
    """
    name = re.sub(r"[^A-Za-z0-9_-]", "-", stem)
    return name if is_run_name(name) else run_name_like(stem)


def _is_in_word(char: str) -> bool:
    # Scripts such as Devanagari and Thai write their vowels as combining marks.
    return char.isalnum() or char == "_" or unicodedata.category(char) in ("Mn", "Mc")
