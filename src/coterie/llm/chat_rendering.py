"""Renders a conversation for training, and finds its responses in the text."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat_template import (
    check_role_support,
    check_tool_support,
    render_text,
)
from coterie.llm.chats import Chat

Span = tuple[int, int]  # the characters of a response within a rendered conversation


def render_chat(
    tokenizer: Any, chat: Chat, end_token: str | None
) -> Iterator[tuple[str, list[Span]]]:
    """Render a chat for training, with the prompts that the model also gets when it generates.

    That is usually one text. Some templates rewrite earlier turns, for example to remove their
    reasoning, and a new text then starts.
    """
    text = ""
    spans: list[Span] = []
    for position in chat.responses:
        prompt, response = _render_turn(tokenizer, chat, position, end_token)
        if not prompt.startswith(text):
            yield text, spans
            spans = []
        text = prompt + response
        spans.append((len(prompt), len(text)))
    yield text, spans


def _render_turn(
    tokenizer: Any, chat: Chat, position: int, end_token: str | None
) -> tuple[str, str]:
    """Return the prompt for one response, and that response up to the token that ends it."""
    before, messages = chat.messages[:position], chat.messages[: position + 1]
    prompt = render_text(tokenizer, before, chat.tools, is_prompt=True)
    whole = render_text(tokenizer, messages, chat.tools, is_prompt=False)
    check_role_support(tokenizer, before, chat.tools, prompt)
    check_tool_support(tokenizer, messages, chat.tools, whole, is_prompt=False)
    ending = tokenizer.eos_token or ""
    if end_token is not None and end_token in whole[num_shared(prompt, whole) :]:
        whole, ending, _ = whole.rpartition(end_token)
    else:
        whole = whole.rstrip()
    if whole.startswith(prompt):
        return prompt, whole[len(prompt) :] + ending
    return prompt, _find_response(prompt, whole, messages[-1]["content"].strip()) + ending


def _find_response(prompt: str, whole: str, content: str) -> str:
    """Find the response if the template renders the prompt differently once a response follows."""
    start = whole.rfind(content) if content else -1
    if start < 0:
        raise JobError(
            "The model's chat template changes the response, so its tokens cannot be found. Write "
            "the formatted conversations into a `text` field instead."
        )
    if prompt.startswith(whole[:start]):  # The prompt adds an opening, such as <think>.
        return whole[start:].removeprefix(prompt[start:].strip())
    has_space = whole[start - 1] == " " and not prompt[-1].isspace()
    return whole[start - has_space :]


def num_shared(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    if second[: len(first)] == first:
        return len(first)
    pairs = enumerate(zip(first, second, strict=False))
    return next((n for n, (a, b) in pairs if a != b), len(second))
