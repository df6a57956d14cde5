"""Labels the responses in a tokenized conversation, whose prompts must have their served tokens.

A server tokenizes a prompt on its own. Within a longer text, the end of that prompt may merge with
the start of the response, as two line breaks do.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.llm.chat.escaped_text import ANCHORS, encode
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_rendering import Span, num_shared

SEAM_CHARS = 32  # of a prompt, after which the decoded response is checked


class Tokens(NamedTuple):
    """The tokens of one example, and whether each of them is trained on."""

    ids: NDArray[np.int32]
    is_label: NDArray[np.bool_]


@dataclass(frozen=True)
class EncodedText:
    """A rendered conversation and its tokens."""

    text: str
    ids: list[int]
    encoding: Any  # has the offsets of the tokens, or is None for a tokenizer written in Python


class Labeller:
    """Turns rendered conversations into examples. Without `endings`, merged tokens are accepted."""

    def __init__(self, tokenizer: Any, endings: Endings | None) -> None:
        self._tokenizer = tokenizer
        self._endings = endings
        self._added = set(tokenizer.get_added_vocab().values())
        self._encode = lru_cache(maxsize=16)(partial(encode, tokenizer))

    def examples(self, encoded: EncodedText, spans: Sequence[Span]) -> list[Tokens]:
        """Return one example, and another for each response that needs its own tokens."""
        ids = np.array(encoded.ids, np.int32)
        separate = []
        is_label = np.zeros(len(ids), np.bool_)
        for span in spans:
            start, stop = (self._num_tokens_before(encoded, end) for end in span)
            if self._endings is None or self._is_as_served(encoded, span, start, stop):
                is_label[start:stop] = True
            else:
                separate.append(self.separate(encoded.text[: span[0]], encoded.text[slice(*span)]))
        return separate if len(separate) == len(spans) else [Tokens(ids, is_label), *separate]

    def _num_tokens_before(self, encoded: EncodedText, end: int) -> int:
        if encoded.encoding is None:
            return num_shared(self._encode(encoded.text[:end]), encoded.ids)
        # Converting all offsets to Python objects would take longer than the search.
        offsets_of = encoded.encoding.token_to_chars
        return bisect_right(range(len(encoded.ids)), end, key=lambda token: offsets_of(token)[1])

    def _is_as_served(self, encoded: EncodedText, span: Span, start: int, stop: int) -> bool:
        assert self._endings is not None
        stop_ids = self._endings.split(encoded.text[slice(*span)])[1]
        if stop_ids and encoded.ids[stop - 1] != stop_ids[0]:
            return False
        if encoded.encoding is not None:
            # No token reaches across an added one, so only the text from there on can differ.
            last = next((n for n in reversed(range(start)) if encoded.ids[n] in self._added), 0)
            tail = encoded.text[encoded.encoding.token_to_chars(last)[0] if last else 0 : span[0]]
            if self._encode(tail) == encoded.ids[last:start]:
                return True
        return self._encode(encoded.text[: span[0]]) == encoded.ids[:start]

    def separate(self, prompt: str, response: str) -> Tokens:
        """Tokenize a prompt and its response apart, as they are during generation."""
        assert self._endings is not None
        (body, stop_ids), prompt_ids = self._endings.split(response), self._encode(prompt)
        decode = partial(self._tokenizer.decode, clean_up_tokenization_spaces=False)
        seam = prompt[-SEAM_CHARS:]
        expected = decode(self._encode(seam + body))
        for anchor in ("", *ANCHORS):
            ids = self._encode(anchor + body)
            ids = ids[num_shared(self._encode(anchor), ids) :]
            if decode([*self._encode(seam), *ids]) == expected:
                ids = [*prompt_ids, *ids]
                is_label = np.arange(len(ids) + len(stop_ids)) >= len(prompt_ids)
                return Tokens(np.array([*ids, *stop_ids], np.int32), is_label)
        raise JobError(
            f"The tokenizer joins the start of the response ({response[:20]!r}) to its prompt, and "
            "cannot write it on its own. Start the response with other characters."
        )
