"""Joins the prompts and responses of a conversation into the texts that are trained on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from coterie.llm.training_data.chats import Chat

Span = tuple[int, int]  # the characters of a response within a rendered conversation


class Turn(NamedTuple):
    """The prompt for a response, and that response up to and including the token that ends it."""

    prompt: str
    response: str
    lacks_reasoning: bool = (
        False  # The message has reasoning, but the response has no place for it.
    )


Turns = Callable[[Chat, int], Turn]  # renders the response at a position of a conversation


class RenderedChat(NamedTuple):
    """The texts of a conversation, each with the spans of its responses."""

    texts: list[tuple[str, list[Span]]]
    lacks_reasoning: bool


def render_chat(turns: Turns, chat: Chat) -> RenderedChat:
    """Render a chat for training, with the prompts that the model also gets when it generates.

    That is usually one text. Some templates rewrite earlier turns, for example to remove their
    reasoning, and a new text then starts.
    """
    texts: list[tuple[str, list[Span]]] = []
    lacks_reasoning = False
    for position in chat.responses:
        turn = turns(chat, position)
        spans = texts.pop()[1] if texts and turn.prompt.startswith(texts[-1][0]) else []
        text = turn.prompt + turn.response
        texts.append((text, [*spans, (len(turn.prompt), len(text))]))
        lacks_reasoning |= turn.lacks_reasoning
    return RenderedChat(texts, lacks_reasoning)


def num_shared(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    if second[: len(first)] == first:
        return len(first)
    pairs = enumerate(zip(first, second, strict=False))
    return next((n for n, (a, b) in pairs if a != b), len(second))
