"""Tokenizes texts for a model that reads a limited number of tokens.

A tokenizer needs about a second and 300 MB for each megabyte, even if it then truncates the result.
So it gets only a part of a long text, which is known to give the same tokens as the whole text.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from functools import cached_property
from typing import Any

from coterie.data.samples.json_samples import check_characters
from coterie.errors import JobError

CHARS_PER_TOKEN = 8  # Most texts have fewer, so the first window is usually enough.
GROWTH = 4
MAX_WINDOW_CHARS = 250_000
MARGIN_CHARS = 256  # The edge of a window may divide a special token or a combined character.
RUN_CHARS = 512  # This is far more than the longest word that WordPiece divides.
TOKENS = "input_ids"


class TextTokenizer:
    """Gives the result of a Hugging Face tokenizer with truncation. Threads may share it.

    Args:
        tokenizer: The tokenizer, which no other thread may call directly.
        is_target: Whether the texts are the labels of an encoder-decoder.
        side: The side that is truncated. The default is that of the tokenizer.
    """

    def __init__(self, tokenizer: Any, is_target: bool = False, side: str = "") -> None:
        self._tokenizer = tokenizer
        self._keys = ("text_target", "text_pair_target") if is_target else ("text", "text_pair")
        self._keeps_end = (side or tokenizer.truncation_side) == "left"
        self._lock = threading.Lock()  # Padding and truncation change the tokenizer's settings.
        self._may_join: dict[str, bool] = {}

    def encode(
        self, columns: Sequence[Sequence[str]], max_tokens: int | None, **options: Any
    ) -> Any:
        """Tokenize one column of texts, or two columns of pairs, and truncate each row."""
        columns = self._bounded_columns(columns, max_tokens)
        truncates = max_tokens is not None
        return self._call(*columns, truncation=truncates, max_length=max_tokens, **options)

    def lengths(self, columns: Sequence[Sequence[str]], max_tokens: int | None) -> list[int]:
        """Count the tokens of each row. A count above `max_tokens` is only a lower bound."""
        return [*map(len, self._call(*self._bounded_columns(columns, max_tokens))[TOKENS])]

    def truncate(self, text: str, max_tokens: int) -> str:
        """Return the part of a text that its first tokens cover, or its last ones."""
        text = self.bounded(text, max_tokens)
        found = self._call(text, add_special_tokens=False)
        if len(found[TOKENS]) <= max_tokens:
            return text
        kept = slice(-max_tokens, None) if self._keeps_end else slice(max_tokens)
        if not self._tokenizer.is_fast:
            return str(self._tokenizer.decode(found[TOKENS][kept]))
        offsets = found.encodings[0].offsets[kept]
        return text[offsets[0][0] :] if self._keeps_end else text[: offsets[-1][1]]

    def bounded(self, text: str, max_tokens: int) -> str:
        """Return a short text with the same tokens, up to at least one beyond `max_tokens`.

        Raises:
            JobError: If those tokens cannot be found without tokenizing megabytes.
        """
        size = CHARS_PER_TOKEN * max_tokens + 2 * RUN_CHARS
        if len(text) <= GROWTH * size:
            return text
        max_size = max(MAX_WINDOW_CHARS, GROWTH * size)
        rest = self._turned(text)
        while len(rest) > GROWTH * size:
            if (part := self._settled(self._turned(rest[:size]), max_tokens)) is not None:
                return part
            rest = self._without_idle_run(rest, size)
            if size == max_size and len(rest) > GROWTH * size:
                raise JobError(
                    f"The text has {len(text):,} characters, and the tokenizer finds no break "
                    f"after {max_tokens:,} tokens within {size:,} of them. Shorten the text, or "
                    "remove its long runs of spaces or of other characters."
                )
            size = min(GROWTH * size, max_size)
        return self._turned(rest)

    def _bounded_columns(
        self, columns: Sequence[Sequence[str]], max_tokens: int | None
    ) -> list[list[str]]:
        if max_tokens is None:
            return [[*each] for each in columns]
        if len(columns) == 1:
            return [[self.bounded(text, max_tokens) for text in columns[0]]]
        pairs = [self._bounded_pair(a, b, max_tokens) for a, b in zip(*columns, strict=True)]
        return [[*each] for each in zip(*pairs, strict=True)]

    def _bounded_pair(self, first: str, second: str, max_tokens: int) -> tuple[str, str]:
        """Bound both texts so that the longer one stays longer, because it gets an odd token."""
        first_part = self.bounded(first, max_tokens)
        second_part = self.bounded(second, max_tokens)
        is_whole = len(first_part) == len(first) and len(second_part) == len(second)
        if is_whole or any(len(self._ids(p)) <= max_tokens for p in (first_part, second_part)):
            return first_part, second_part
        is_odd = (max_tokens - self._tokenizer.num_special_tokens_to_add(pair=True)) % 2
        is_swapped = is_odd and self._has_more_tokens(first, second)
        short, long = (second_part, first) if is_swapped else (first_part, second)
        # The tokenizer combines every truncated piece of one text with every piece of the other.
        short = self._settled(short, max_tokens) or short
        num_tokens = len(self._ids(short))
        long = self.bounded(long, num_tokens)
        long = self._settled(long, num_tokens) or long
        return (long, short) if is_swapped else (short, long)

    def _has_more_tokens(self, first: str, second: str) -> bool:
        short, long = sorted((first, second), key=len)
        if len(short) > MAX_WINDOW_CHARS:
            raise JobError(
                f"Both texts of the pair have more than {MAX_WINDOW_CHARS:,} characters. Shorten "
                "one of them."
            )
        num_short = len(self._ids(short))
        num_long = len(self._ids(self.bounded(long, num_short)))
        return num_short > num_long if short is first else num_long > num_short

    def _turned(self, text: str) -> str:
        """Convert between a text and the form in which its kept side comes first."""
        return text[::-1] if self._keeps_end else text

    def _settled(self, window: str, max_tokens: int) -> str | None:
        """Return the needed part of a window, or None if text beyond it may change the tokens."""
        turned = self._turned(window)
        # What follows a run of spaces can change how the whole run is divided.
        reach = len(turned.rstrip()) - MARGIN_CHARS
        if not self._tokenizer.is_fast:
            return window if self._agrees_with_shorter(window, reach, max_tokens + 1) else None
        found = self._call(window, add_special_tokens=False).encodings[0]
        tokens = found.tokens
        words = found.word_ids
        offsets = found.offsets
        for count in range(max_tokens + 1, len(tokens)):
            after = len(tokens) - count if self._keeps_end else count
            start = offsets[after][0]
            size = len(window) - start if self._keeps_end else offsets[after - 1][1]
            if size > reach:
                return None
            # Some tokenizers group digits by threes, counting from the start of their run.
            is_in_number = self._keeps_end and window[start - 1 : start + 1].isnumeric()
            starts_word = words[after - 1] != words[after] and not is_in_number
            if starts_word or not (is_in_number or self._joins(*tokens[after - 1 : after + 1])):
                after_spaces = len(turned) - len(turned[size:].lstrip())
                return self._turned(turned[: after_spaces + MARGIN_CHARS])
        return None

    def _joins(self, before: str, after: str) -> bool:
        """Check whether any token could span the place between two tokens of a word."""
        if self._vocabulary is None:
            return True
        if (seam := before[-1:] + after[:1]) not in self._may_join:
            self._may_join[seam] = seam in self._vocabulary
        return self._may_join[seam]

    @cached_property
    def _vocabulary(self) -> str | None:
        """All tokens as one text, or None if the end of a word can change all of its tokens."""
        model = self._tokenizer.backend_tokenizer.model
        is_local = type(model).__name__ in ("BPE", "Unigram")
        if not is_local or getattr(model, "continuing_subword_prefix", None):
            return None
        return "\0".join(self._tokenizer.get_vocab())

    def _agrees_with_shorter(self, window: str, reach: int, num_tokens: int) -> bool:
        """Compare several cuts, because a tokenizer in Python does not report its words."""
        kept = slice(-num_tokens, None) if self._keeps_end else slice(num_tokens)
        turned = self._turned(window)
        sizes = (max(0, reach - 1), max(0, reach), len(window))
        first, *others = (self._ids(self._turned(turned[:size]))[kept] for size in sizes)
        return len(first) == num_tokens and all(each == first for each in others)

    def _without_idle_run(self, rest: str, size: int) -> str:
        """Shorten a run at the window's edge that adds no tokens, such as spaces in BERT."""
        run = self._turned(rest[size - RUN_CHARS : size])
        if self._ids(run) != self._ids(run + run[::-1] + run):
            return rest
        more = re.compile(f"[{re.escape(''.join(set(run)))}]*").match(rest, size)
        assert more is not None
        return rest[:size] + rest[max(size, more.end() - MARGIN_CHARS) :]

    def _ids(self, text: str) -> list[int]:
        return [*self._call(text, add_special_tokens=False)[TOKENS]]

    def _call(self, *texts: str | list[str], **options: Any) -> Any:
        named = dict(zip(self._keys, texts, strict=False))
        try:
            with self._lock:
                return self._tokenizer(**named, verbose=False, **options)
        except TypeError:  # The tokenizer blames the type of a text that is not valid Unicode.
            for column in texts:
                for text in [column] if isinstance(column, str) else column:
                    check_characters(str(text))
            raise
