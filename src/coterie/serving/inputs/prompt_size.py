"""Refuses a huge prompt without tokenizing it, which would take a second for each megabyte."""

from __future__ import annotations

from collections.abc import Mapping

from coterie.llm.chat.image_parts import IMAGES, is_image_part
from coterie.llm.generation.request import ContextExceeded

MAX_BYTES_PER_TOKEN = 64  # No real text averages more.
MIN_REFUSED_BYTES = 1 << 16  # A shorter prompt is quick to tokenize.


def check_size(prompt: object, context_tokens: int) -> None:
    """Raise `ContextExceeded` if a prompt has far too many bytes for the context window."""
    max_bytes = max(MIN_REFUSED_BYTES, context_tokens * MAX_BYTES_PER_TOKEN)
    num_bytes = 0
    waiting = [prompt]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str):
            num_bytes += len(value.encode(errors="replace"))
        elif isinstance(value, list | tuple):
            num_bytes += len(value)
            waiting += value
        elif isinstance(value, Mapping) and not is_image_part(value):
            waiting += (each for each in value.items() if each[0] != IMAGES)
        if num_bytes > max_bytes:
            raise ContextExceeded.of(f"at least {num_bytes:,} bytes", context_tokens)
