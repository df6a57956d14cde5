"""Notices a field that training leaves out, although it holds more text than the responses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from coterie.data.features.text_tokens import count_words
from coterie.errors import JobError
from coterie.llm.chat.chat_template import Message

MIN_WORDS = 4  # on average. IDs, dates and the names of sources have fewer.


class UnusedTexts:
    """Measures the unused fields of a file. Such a field is often a passage or the reasoning."""

    def __init__(self) -> None:
        self._texts: dict[str, set[str]] = defaultdict(set)
        self._responses: set[str] = set()
        self._num_records = 0

    def add(self, messages: Sequence[Message], unused: Mapping[str, Any]) -> None:
        """Count the fields of a record, except those that only repeat its conversation."""
        contents = [each["content"].strip() for each in messages]
        responses = [c for c, m in zip(contents, messages, strict=True) if m["role"] == "assistant"]
        self._responses.update(responses)
        self._num_records += 1
        for name, value in unused.items():
            parts = value if isinstance(value, list) else [value]
            if all(isinstance(each, str) for each in parts) and (text := " ".join(parts).strip()):
                is_part = any(text in each for each in contents)
                # Alpaca's `text` joins the other fields.
                is_whole = all(line in text for each in contents for line in each.splitlines())
                if not (is_part or is_whole):
                    self._texts[name].add(text)

    def check(self) -> None:
        """Raise JobError if a field that differs among the records outweighs their responses."""
        num_response_chars = sum(map(len, self._responses))
        for name, texts in self._texts.items():
            is_large = 2 * len(texts) > max(2, self._num_records)
            is_large &= sum(map(len, texts)) > num_response_chars
            if is_large and sum(map(count_words, texts)) >= MIN_WORDS * len(texts):
                raise JobError(
                    f"The field `{name}` has more text than the responses, but it has no known "
                    f"part in the conversation. Name its part with --columns context={name}, "
                    f"reasoning={name} or response={name}, or pass --ignore {name}."
                )
