"""Ends each trained response with a token at which a server stops generating."""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import cached_property

from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    ANSWER,
    PLAIN_RESPONSE,
    QUESTION,
    ChatTemplate,
    Message,
    end_token_ids,
)
from coterie.llm.chat.tool_calls import PROBE, PROBE_CALL, PROBE_TOOL

_NEXT = "CoterieNextMessage"


class Endings:
    """The stop tokens of a model: its tokenizer's, and those of its generation config."""

    def __init__(self, template: ChatTemplate, configured_ids: Collection[int] = ()) -> None:
        tokenizer = template.tokenizer
        self._template = template
        own = end_token_ids(tokenizer)
        # An ordinary token may also be a part of a word, so it cannot be found in a text.
        self.ids = {tokenizer.convert_ids_to_tokens(n): n for n in own} | {
            text: n for text, n in tokenizer.get_added_vocab().items() if n in configured_ids
        }
        texts = sorted(filter(str.strip, self.ids), key=len, reverse=True)
        self._pattern = re.compile("|".join(map(re.escape, texts)) or "(?!)")

    def ended(self, written: str, message: Message) -> str:
        """Return a rendered response up to its stop token, which is added if it has none."""
        if (stop := self._stop(written, message)) is None:
            return written.rstrip() + (
                self._after_call if "tool_calls" in message else self._after_text
            )
        response = written[: stop.end()]
        content = message["content"].strip()
        if content not in response and content in written:
            raise JobError(
                f"The model's chat template writes {stop[0]!r}, which stops generation, before the "
                "text of the response. Write the formatted conversations into a `text` field, and "
                "pass --columns text=text."
            )
        return response

    def cut(self, written: str, message: Message) -> str:
        """Return the text that a server would generate before it stops."""
        stop = self._stop(written, message)
        return written[: stop.start() if stop else None].rstrip()

    def split(self, response: str) -> tuple[str, list[int]]:
        """Return a response without its final stop token, and the id of that token."""
        stop = max((text for text in self.ids if response.endswith(text)), key=len, default="")
        return response.removesuffix(stop), [self.ids[stop]] if stop else []

    def last_stop(self, text: str) -> int:
        """Return where the last stop token of a text starts, or -1 if it has none."""
        return max((found.start() for found in self._pattern.finditer(text)), default=-1)

    def _stop(self, written: str, message: Message) -> re.Match[str] | None:
        """Find the template's first stop token, which follows those in the message's text."""
        stops = [*self._pattern.finditer(written)]
        if len(stops) == 1 and written.rstrip().endswith(stops[0][0]):
            return stops[0]
        num_own = len(self._pattern.findall(str(message)))
        return stops[min(num_own, len(stops) - 1)] if len(stops) >= max(num_own, 1) else None

    @cached_property
    def _after_text(self) -> str:
        text = self._template.probe([QUESTION, PLAIN_RESPONSE, {**QUESTION, "content": _NEXT}])
        return self._next_role(text, ANSWER)

    @cached_property
    def _after_call(self) -> str:
        call = {"role": "assistant", "content": "", "tool_calls": [PROBE_CALL]}
        result = {"role": "tool", "content": _NEXT, "tool_call_id": PROBE_CALL["id"]}
        text = self._template.probe([QUESTION, call, result], [PROBE_TOOL])
        return self._next_role(text.partition(QUESTION["content"])[2], PROBE)

    def _next_role(self, text: str, response: str) -> str:
        """Return the stop token that starts the next message, or else the end-of-text token."""
        between = text.rpartition(_NEXT)[0].split(response, 1)[-1]
        if (stop := self._pattern.search(between)) is None:
            return self._template.tokenizer.eos_token or ""
        return between[len(between[: stop.start()].rstrip()) : stop.end()]
