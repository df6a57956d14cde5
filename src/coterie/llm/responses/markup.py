"""Describes how a model marks the thoughts and the tool calls in its responses."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from coterie.llm.responses.cursor import pieces

NAME = "\0"  # stands for the tool's name where a format repeats it


@dataclass(frozen=True)
class Thought:
    """The markers around reasoning, with the whitespace that the template writes."""

    opening: str
    closing: str


THINK = Thought("<think>", "</think>")


@dataclass(frozen=True)
class ArgumentTags:
    """An argument is `before_key`, its key, `before_string`, its raw text and `after_value`.

    A value that is not a string follows `before_other` instead, and is written as JSON.
    """

    before_key: str
    before_string: str
    before_other: str
    after_value: str


@dataclass(frozen=True)
class CallFormat:
    """Calls are `opening`, a name, `middle`, the arguments and `closing`.

    Each further call adds `separator`, a name, `middle` and its arguments before `closing`. The
    arguments are written in one of these syntaxes:

    - `json`: `{"city": "Rome", "days": 2}`
    - `python`: `(city="Rome", days=2)`
    - `bare`: `{city:QRomeQ,days:2}`, where Q is `quote` and strings have no escapes
    - `tags`: as `tags` describes
    """

    syntax: Literal["json", "python", "bare", "tags"]
    opening: str
    middle: str
    closing: str  # without the token that ends the response
    separator: str | None = None  # None if the template writes only one call
    quote: str = ""
    tags: ArgumentTags | None = None


@dataclass(frozen=True)
class Markup:
    """A response is an optional thought, then a text after `answer_opening`, or calls, or both."""

    thought: Thought | None = None
    calls: CallFormat | None = None
    # If this is set, a response consists of sections, and `thought.closing` separates them all.
    answer_opening: str = ""
    preamble_opening: str = ""  # replaces `answer_opening` for a text that precedes calls
    thought_state: Literal["possible", "open", "closed"] = "possible"  # at the end of the prompt
    is_prefilled: bool = False  # The prompt ends within an open thought, or else the answer.

    @property
    def header_end(self) -> str:
        """The tag that ends the header of every section, or "" if sections have no headers."""
        tag = "".join(pieces(self.answer_opening)[-1:])
        return tag if self.thought and self.thought.opening.rstrip().endswith(tag) else ""

    def after(self, prompt_end: str) -> Markup:
        """Return the markup of a response to a prompt that ends with this text.

        >>> Markup(Thought("<think>\\n", "</think>")).after("Assistant: <think>").thought_state
        'open'
        """
        if self.thought and prompt_end.rstrip().endswith(self.thought.opening.strip()):
            return replace(self, thought_state="open")
        if self.thought and not self.answer_opening:
            is_closed = prompt_end.rstrip().endswith(self.thought.closing.strip())
            return replace(self, thought_state="closed" if is_closed else "possible")
        return self
