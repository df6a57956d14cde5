"""Tokenizes a rendered conversation in which the text of messages may spell the model's markers.

Such a marker has `BREAK` after its first character. The text is tokenized in pieces between the
breaks, so the model reads the marker's characters, but never gets its token.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from coterie.errors import JobError

BREAK = "\ufdd3\ufde7"  # Unicode reserves these code points for the internal use of programs.
# Some tokenizers add a space at the start of a text, so a piece is tokenized after one of these.
ANCHORS = ("\n", "0", "\x00")
# A template may write a value as JSON or as Python does, which spells out these code points.
_BREAKS = re.compile(f"{BREAK}|{re.escape(ascii(BREAK)[1:-1])}")


def without_breaks(text: str) -> str:
    """Return a text as the user has written it."""
    return _BREAKS.sub("", text)


def has_breaks(text: str) -> bool:
    """Check whether a rendered text has a marker that must stay text."""
    return "\ufdd3" in text or "\\ufdd3" in text


def encode(tokenizer: Any, text: str) -> list[int]:
    """Return the token ids of a rendered text, which already has its special tokens."""
    first, *pieces = _BREAKS.split(text) if has_breaks(text) else [text]
    ids = _encode(tokenizer, first)
    continued = {piece: _continuation(tokenizer, piece) for piece in set(pieces)}
    return ids + [token for piece in pieces for token in continued[piece]]


def _encode(tokenizer: Any, text: str) -> list[int]:
    return list(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])


def _continuation(tokenizer: Any, piece: str) -> list[int]:
    for anchor in ANCHORS:
        before, ids = _encode(tokenizer, anchor), _encode(tokenizer, anchor + piece)
        if ids[: len(before)] == before:
            return ids[len(before) :]
    raise JobError(
        f"A message contains one of the model's markers, before {piece[:20]!r}, and the tokenizer "
        "cannot write it as plain text. Remove the marker."
    )


@dataclass(frozen=True)
class BreakingTokenizer:
    """Stands in for the tokenizer of a processor, which tokenizes the prompts with images."""

    tokenizer: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tokenizer, name)

    def __len__(self) -> int:
        return len(self.tokenizer)

    def __call__(self, text: Any = None, *args: Any, **options: Any) -> Any:
        if not (isinstance(text, list) and len(text) == 1 and has_breaks(text[0])):
            return self.tokenizer(text, *args, **options)
        rows = {"input_ids": [encode(self.tokenizer, text[0])]}
        return self.tokenizer.pad(rows, False, return_tensors=options.get("return_tensors"))
