"""Removes what identifies a user from the texts of a report, so that it can be published."""

from __future__ import annotations

import getpass
import os
import platform
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from coterie.config.hidden_secrets import HIDDEN, hide_secrets, is_secret_key

MIN_SECRET_LENGTH = 6  # A shorter value is a switch, such as 1 or false.
# A path may contain spaces, so it extends to its closing quote or to its last separator.
_PATH_START = r"(?:[A-Za-z]:[\\/]|\\\\|~?/(?=[^\s/])|\.\.?[\\/])"
_PATTERNS = re.compile(
    rf"(?<=['\"]){_PATH_START}[^'\"\n]*"
    rf"|(?<![\w/]){_PATH_START}(?:[^\n\"]*[\\/])?[^\s'\",;:)]*"
    r"|\b\w+://[^\s'\"]+"
    r"|\bhf_\w{8,}"
    r"|[\w.+-]+@[\w-]+(?:\.[\w-]+)+"
    r"|\b\d{1,3}(?:\.\d{1,3}){3}\b"
    r"|(?<![\w:])(?:[0-9a-f]{0,4}:){3,7}[0-9a-f]{1,4}\b"
)


def private_words() -> list[str]:
    """Return the names of this user and this machine, and the secrets in the environment."""
    secrets = (value for name, value in os.environ.items() if is_secret_key(name))
    words = [value for value in secrets if len(value) >= MIN_SECRET_LENGTH]
    words += [platform.node(), platform.node().partition(".")[0]]
    for find in (getpass.getuser, lambda: Path.home().name):
        with suppress(OSError, KeyError, RuntimeError, ImportError):  # a user without an account
            words.append(find())
    return words


def shorten_frames(traceback: str) -> str:
    """Make the paths of libraries relative, so that `anonymize` keeps them.

    >>> shorten_frames('File "/home/ann/env/site-packages/torch/nn/init.py", line 3')
    'File "torch/nn/init.py", line 3'
    """
    own = re.escape(str(Path(__file__).parents[3]))
    return re.sub(rf'(?<=File ")(?:.*(?:site|dist)-packages|{own}(?=.coterie))[\\/]', "", traceback)


def anonymize(text: str, words: Sequence[str] = (), kept: str = "") -> str:
    """Hide paths, URLs, addresses, tokens and the given words, but not the text `kept`.

    >>> anonymize("ann cannot open '/home/Ann Lee/a b.txt' at 192.0.2.7", ["ann"])
    "*** cannot open '***' at ***"
    """
    if kept:
        return kept.join(anonymize(part, words) for part in text.split(kept))
    text = _PATTERNS.sub(HIDDEN, hide_secrets(text))
    for word in sorted(filter(None, words), key=len, reverse=True):
        whole = rf"(?<![a-z0-9]){re.escape(word)}(?![a-z0-9])"
        text = re.sub(whole, HIDDEN, text, flags=re.IGNORECASE)
    return text
