"""Chooses the options of a chat template under which the data's responses follow the prompt."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from coterie.config.chat_options import OptionValue
from coterie.errors import JobError
from coterie.llm.chat.chat_template import QUESTION, REASONED_RESPONSE, ChatTemplate
from coterie.llm.chat.template_options import Options, switches
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_responses import CLOSING_TAG, ServedTurns, reasoning_of
from coterie.llm.training_data.chats import Chat

MAX_KINDS = 16
# Where this switch changes only the system prompt, rendering cannot show that reasoning needs it.
THINKING: Options = {"enable_thinking": True}

Response = tuple[Chat, int]


def choose_options(
    template: ChatTemplate, endings: Endings, chats: Sequence[Chat]
) -> dict[str, OptionValue]:
    """Set the switches that lose less of the data, or that leave less markup to be generated.

    For answers without reasoning, the prompt then closes the thought. For reasoning, it does not.
    """
    responses = sample_responses(chats)
    has_reasoning = any(reasoning_of(chat.messages[position]) for chat, position in responses)
    chosen: dict[str, OptionValue] = {}
    while candidates := [*switches(current := template.with_variables(chosen))]:
        costs = []
        for each in (chosen, *candidates):
            cost = _cost(current.with_variables(each), endings, responses)
            is_preferred = has_reasoning and each == THINKING and not any(cost[:2])
            costs.append((*cost, not is_preferred))
        if not (best := costs.index(min(costs))):
            break
        chosen |= candidates[best - 1]
    return chosen


def can_think(template: ChatTemplate, endings: Endings) -> bool:
    """Return whether the template has a place for reasoning with some setting of its switches."""
    plain = replace(template, variables={})
    responses = [(Chat("", [QUESTION, REASONED_RESPONSE]), 1)]
    variants = (plain.with_variables(each) for each in ({}, *switches(plain)))
    return any(_cost(each, endings, responses)[1] == 0 for each in variants)


def sample_responses(chats: Sequence[Chat]) -> list[Response]:
    """Return the first response of each kind. A tag in its text may close a thought."""
    kinds: dict[object, Response] = {}
    for chat in chats:
        for position in chat.responses:
            message = chat.messages[position]
            has_reasoning = bool(reasoning_of(message))
            kind = (has_reasoning, "tool_calls" in message, chat.messages[position - 1]["role"])
            is_searched = not has_reasoning and len(kinds) < MAX_KINDS
            tag = CLOSING_TAG.search(message["content"]) if is_searched else None
            kinds.setdefault((*kind, tag and tag[0]), (chat, position))
    return [*kinds.values()]


def _cost(
    template: ChatTemplate, endings: Endings, responses: Sequence[Response]
) -> tuple[int, int, int]:
    """Count the refused responses, those that lose their reasoning, and the answers' characters."""
    turns = ServedTurns(template, endings)
    num_refused = 0
    num_lost = 0
    num_chars = 0
    for chat, position in responses:
        try:
            turn = turns(chat, position)
        except JobError:
            num_refused += 1
            continue
        num_lost += turn.lacks_reasoning
        if chat.messages[position - 1]["role"] == "user":
            num_chars += len(turn.response)
    return num_refused, num_lost, num_chars
