"""Writes the prompt for a conversation whose last response the model is to continue."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.errors import JobError
from coterie.llm.chat.chat_prompt import Prompt
from coterie.llm.chat.chat_template import (
    ANSWER,
    PLAIN_RESPONSE,
    QUESTION,
    ChatTemplate,
    Message,
    Tools,
)
from coterie.llm.responses.markup import THINK, Markup
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_responses import ServedTurns, reasoning_of


def prefilled(
    template: ChatTemplate, markup: Markup, messages: Sequence[Message], tools: Tools
) -> Prompt:
    """Return a prompt that ends within the last of some escaped messages."""
    *before, response = messages
    if not before:
        raise JobError("The conversation has only a response. Start it with a user's message.")
    thought = markup.thought or THINK
    opening, closing = thought.opening.strip(), thought.closing.strip()
    content = response["content"].lstrip()
    if not content:
        start = _in_thought(template.prompt(before, tools), markup)
        return Prompt(start + reasoning_of(response), "reasoning")
    if content.startswith(opening) and closing not in content:
        start = _in_thought(template.prompt(before, tools), markup)
        return Prompt(start + content.removeprefix(opening).lstrip(), "thought")
    text = ServedTurns(template, Endings(template)).unfinished(messages, tools)
    start = text.removesuffix(content)
    if closing not in content and markup.after(start).thought_state == "open":
        text = start + thought.closing + content  # The template has taken it for reasoning.
    # A token includes the space before its word, so a space at the end derails most models.
    if text == text.rstrip() + " " and _trims_responses(template):
        return Prompt(text.rstrip(), "space")
    return Prompt(text, "answer")


def _trims_responses(template: ChatTemplate) -> bool:
    spaced = {**PLAIN_RESPONSE, "content": f"{ANSWER} "}
    return template.probe([QUESTION, spaced]) == template.probe([QUESTION, PLAIN_RESPONSE])


def _in_thought(prompt: str, markup: Markup) -> str:
    """Return a prompt that ends with the opening of a thought, even if reasoning is off."""
    thought = markup.thought or THINK
    if markup.after(prompt).thought_state == "closed":
        prompt = prompt.rstrip().removesuffix(thought.closing.strip())
    is_open = markup.after(prompt).thought_state == "open"
    return prompt if is_open else prompt + thought.opening
