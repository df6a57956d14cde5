"""Turns generated tokens into text, piece by piece, and ends the text at a stop string."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from coterie.llm.generation.request import Output, Request

REPLACEMENT = "\ufffd"  # Tokenizers decode an incomplete character as this one.
MAX_CONTEXT_TOKENS = 8
BYTE_TOKEN = re.compile(r"<0x([0-9A-F]{2})>")  # SentencePiece's token for a single byte

# Byte-level BPE writes printable bytes as themselves, and numbers the others from U+0100.
_PRINTABLE = [byte for byte in range(256) if chr(byte).isprintable() and byte != ord(" ")]
_BYTE_OF = {chr(byte): byte for byte in _PRINTABLE} | {
    chr(256 + index): byte for index, byte in enumerate(sorted({*range(256)} - {*_PRINTABLE}))
}


class TextStream:
    """The text of one response. Text that has been returned is never taken back."""

    def __init__(self, tokenizer: Any, request: Request) -> None:
        self.stop = ""  # the stop string that has ended the text
        self._tokenizer = tokenizer
        self._request = request
        # A token's text depends on the tokens before it, for example in its leading space.
        self._context = self._end_of_prompt()
        self._undecoded: list[int] = []
        self._held = ""  # text that could be the beginning of a stop string
        for token in request.generated:
            self.add(token)

    @property
    def is_stopped(self) -> bool:
        return bool(self.stop)

    def add(self, token: int) -> str:
        """Add a token, and return the text that has become certain."""
        self._undecoded.append(token)
        if self._request.stop and (special := self._skipped_text(token)):
            return self._interrupt(special)
        text = self._decode_new()
        if not text or text.endswith(REPLACEMENT):
            return ""
        self._context, self._undecoded = self._undecoded, []
        return self._release(text)

    def finish(self) -> str:
        """Return the text that is still held back at the end of the response."""
        text = self._release(self._decode_new())
        return text + self._held

    def _skipped_text(self, token: int) -> str:
        """Return the text of a special token that is left out, or else ""."""
        if not self._request.skip_special_tokens or self._decode([token]):
            return ""
        return str(self._tokenizer.decode([token]))

    def _interrupt(self, special: str) -> str:
        """Release the text before a special token, which may be markup or a stop string."""
        text, self._held = self._held, ""
        if special in self._request.stop and not self.is_stopped:
            self.stop = special
        return text

    def _release(self, new_text: str) -> str:
        if self.is_stopped:
            return ""
        text = self._held + new_text
        stops = self._request.stop
        if found := [(index, stop) for stop in stops if (index := text.find(stop)) >= 0]:
            (end, self.stop) = min(found)
            self._held = ""
            return text[:end]
        end = _start_of_partial_stop(text, stops)
        self._held = text[end:]
        return text[:end]

    def _decode_new(self) -> str:
        before = self._decode(self._context)
        text = self._decode(self._context + self._undecoded)
        # SentencePiece replaces a whole run of bytes if one of them is invalid.
        return text[len(before) :] if text.startswith(before) else self._decode(self._undecoded)

    def _decode(self, tokens: list[int]) -> str:
        if self._tokenizer is None:
            return ""
        text: str = self._tokenizer.decode(
            tokens,
            skip_special_tokens=self._request.skip_special_tokens,
            clean_up_tokenization_spaces=False,
        )
        return text

    def _end_of_prompt(self) -> list[int]:
        """Return the prompt's last whole characters, or nothing after a special token."""
        prompt = self._request.prompt
        if self._tokenizer is None or prompt[-1] in self._tokenizer.all_special_ids:
            return []
        ends = (list(prompt[-size:]) for size in range(1, MAX_CONTEXT_TOKENS + 1))
        return next((e for e in ends if (text := self._decode(e)) and REPLACEMENT not in text), [])


def as_outputs(tokenizer: Any, request: Request, tokens: Sequence[int]) -> list[Output]:
    """Return the outputs of a response that was generated without an engine."""
    stream = TextStream(tokenizer, request)
    outputs = [Output(token, stream.add(token)) for token in tokens]
    return [*outputs, Output(-1, stream.finish(), "stop")]


def _start_of_partial_stop(text: str, stops: Sequence[str]) -> int:
    """Return where the longest ending that begins a stop string starts, or else the length.

    >>> _start_of_partial_stop("one <e", ["<end>"]), _start_of_partial_stop("one", ["<end>"])
    (4, 3)
    """
    starts = range(len(text)) if stops else ()
    return next((i for i in starts if any(stop.startswith(text[i:]) for stop in stops)), len(text))


def token_bytes(tokenizer: Any, token: int) -> bytes:
    """Return the UTF-8 bytes of a token, which may be only a part of a character."""
    piece: str = tokenizer.convert_ids_to_tokens(token) or ""
    text: str = tokenizer.decode([token], clean_up_tokenization_spaces=False)
    if (match := BYTE_TOKEN.fullmatch(piece)) and text != piece:
        return bytes.fromhex(match[1])
    if REPLACEMENT in text and all(character in _BYTE_OF for character in piece):
        return bytes(_BYTE_OF[character] for character in piece)
    if piece.replace("▁", " ") == f" {text}":  # SentencePiece drops the first space of a text.
        text = f" {text}"
    return text.encode()
