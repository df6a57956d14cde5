"""Shows a training example as text, with the tokens that count towards the loss marked."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, TypedDict

import numpy as np

from coterie.llm.training_data.chat_examples import IGNORED, Example
from coterie.llm.training_data.chat_rendering import num_shared

WIDTH_CHARS = 88
MAX_PART_LINES = 24
_REPEATED_TOKEN = re.compile(r"(<[^<>\s]{1,40}>|\[\w{1,40}\])\1{7,}")


class Part(TypedDict):
    """Consecutive tokens of an example, of which either all or none are trained on."""

    text: str
    trained: bool


def example_parts(tokenizer: Any, example: Example) -> list[Part]:
    """Decode an example, including its special tokens."""
    ids = example["input_ids"].tolist()
    is_label = example["labels"] != IGNORED
    bounds = [0, *(np.flatnonzero(np.diff(is_label)) + 1).tolist(), len(ids)]
    parts = []
    shown = ""
    for start, stop in pairwise(bounds):  # A part that is decoded alone may lose its first space.
        text = tokenizer.decode(ids[:stop], clean_up_tokenization_spaces=False)
        parts.append(Part(text=text[num_shared(shown, text) :], trained=bool(is_label[start])))
        shown = text
    return parts


def example_lines(parts: Sequence[Part]) -> list[str]:
    r"""Label every line, and write control characters as escapes.

    >>> parts = [Part(text="Q: Hi\nA:", trained=False), Part(text=" \x1b[1m", trained=True)]
    >>> print(*example_lines(parts), sep="\n")
     prompt | Q: Hi\n
     prompt | A:
    TRAINED |  \x1b[1m
    """
    lines = []
    for part in parts:
        label, rows = "TRAINED" if part["trained"] else " prompt", _rows(part["text"])
        labelled = [f"{label} | {row}" for row in rows]
        if part["trained"] and (num_hidden := len(rows) - MAX_PART_LINES) > 1:
            half = MAX_PART_LINES // 2
            labelled[half:-half] = [f"{label}   ({num_hidden:,} more lines)"]
        lines += labelled
    return lines


def _rows(text: str) -> list[str]:
    """Wrap a text, and abbreviate the repeated token that stands for an image.

    >>> _rows("<start>" + "<image>" * 64 + "What?")
    ['<start><image>(64 times)What?']
    """
    text = _REPEATED_TOKEN.sub(lambda run: f"{run[1]}({len(run[0]) // len(run[1]):,} times)", text)
    escaped = "".join(c if c.isprintable() else ascii(c)[1:-1] + "\n" * (c == "\n") for c in text)
    return [
        row
        for line in escaped.split("\n")
        for row in textwrap.wrap(line, WIDTH_CHARS, drop_whitespace=False)
    ]
