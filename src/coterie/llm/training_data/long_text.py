"""Tokenizes a long text in windows, because a tokenizer needs hundreds of bytes per token."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError

WINDOW_CHARS = 250_000
MAX_WINDOW_CHARS = 4_000_000
MARGIN_CHARS = 1_000  # Tokens this close to the edge of a window are not trusted.
ID, START, END = range(3)


def tokenize_long_text(
    tokenizer: Any, text: str, advance: Callable[[int], None]
) -> NDArray[np.int32]:
    """Return the tokens of `tokenizer(text)`, and pass each finished number of characters on.

    Windows overlap, and are joined only where both give the same tokens at the same offsets. If
    they disagree, the first window grows.
    """
    parts = []
    start = 0
    stop = WINDOW_CHARS
    done = -1
    tokens_T3 = _window(tokenizer, text, start, stop)
    while stop < len(text):
        starts = tokens_T3[:, START]
        next_start = int(starts[starts <= stop - 4 * MARGIN_CHARS].max(initial=start))
        next_T3 = _window(tokenizer, text, next_start, stop + WINDOW_CHARS)
        seam = (stop - 3 * MARGIN_CHARS, stop - MARGIN_CHARS)
        shared_T3 = _between(tokens_T3, *seam)
        stop = stop + WINDOW_CHARS
        if len(shared_T3) and np.array_equal(shared_T3, _between(next_T3, *seam)):
            parts.append(_between(tokens_T3, done, seam[0])[:, ID].astype(np.int32))
            advance(seam[0] - done)
            tokens_T3 = next_T3
            start = next_start
            done = seam[0]
        else:
            tokens_T3 = _window(tokenizer, text, start, stop)
    parts.append(_between(tokens_T3, done, len(text))[:, ID].astype(np.int32))
    before, after = _added_tokens(tokenizer)
    return np.concatenate([before, *parts, after])


def _window(tokenizer: Any, text: str, start: int, stop: int) -> NDArray[np.int64]:
    if stop - start > MAX_WINDOW_CHARS:
        raise JobError(
            f"The tokenizer finds no break in the {MAX_WINDOW_CHARS:,} characters from character "
            f"{start + 1:,} on. Split the text into several records."
        )
    found = tokenizer(
        text[start:stop], add_special_tokens=False, return_offsets_mapping=True, verbose=False
    )
    offsets_T2 = np.array(found["offset_mapping"], np.int64).reshape(-1, 2) + start
    return np.column_stack([np.array(found["input_ids"], np.int64), offsets_T2])


def _between(tokens_T3: NDArray[np.int64], start: int, stop: int) -> NDArray[np.int64]:
    # Offsets from which spaces were trimmed need not increase.
    ends_T = np.maximum.accumulate(tokens_T3[:, END])
    first, last = np.searchsorted(ends_T, (start, stop), side="right")
    return tokens_T3[first:last]


def _added_tokens(tokenizer: Any) -> tuple[NDArray[np.int32], NDArray[np.int32]]:
    """Return the tokens that the tokenizer puts before and after every text."""
    probe = tokenizer("a 1", return_special_tokens_mask=True)
    ids = np.array(probe["input_ids"], np.int32)
    mask = probe["special_tokens_mask"]
    first = [*mask, 0].index(0)
    return ids[:first], ids[first + mask.count(0) :]
