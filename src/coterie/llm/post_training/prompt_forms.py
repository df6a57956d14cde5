"""Finds the prompt and the right answer in the published forms of a record."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import (
    CONVERSATIONS,
    PROMPTS,
    RESPONSES,
    field_name,
    is_filled,
    parse_cell,
)
from coterie.llm.training_data.chat_marks import Marks
from coterie.llm.training_data.chat_messages import fields_of, messages_in_cell
from coterie.llm.training_data.chats import Chat, check_size, parse_chat, parse_prompts

PROBLEM = "problem"  # the prompt of MATH and of the data sets that are derived from it
VERL_ANSWER = "reward_model.ground_truth"
ANSWERS = ("answer", "solution", "ground_truth", VERL_ANSWER, *RESPONSES)


class Question(NamedTuple):
    """A prompt before it is tokenized."""

    chat: Chat
    has_messages: bool  # whether the record writes it as a conversation
    answer_field: str
    answer: Any
    unused: list[str]  # the fields that only the user's own rewards can read


def prompt_headers(options: ChatOptions) -> list[tuple[str, ...]]:
    """Return the sets of columns by which the header of a table is found."""
    if own := tuple(map(field_name, options.columns.values())):
        return [own, tuple(name.partition(".")[0] for name in own)]
    names = (*PROMPTS, PROBLEM, *CONVERSATIONS, "text")
    return [*((name, answer) for name in names for answer in ANSWERS), *((n,) for n in names)]


def parse_questions(place: str, record: object, options: ChatOptions) -> Iterator[Question]:
    """Yield the prompts of a record, none of which contains its answer."""
    marks = Marks(options)
    columns = dict(options.columns)
    fields = {n: value for n, value in fields_of(record).items() if not marks.is_ignored(n)}
    named = field_name(columns.pop("response", ""))
    required = [*map(field_name, columns.values()), *filter(None, [named])]
    if missing := [name for name in required if not _values_at(fields, name)]:
        raise JobError(f"--columns names the field `{missing[0]}`, which is missing. Add it.")
    free = [n for n in ANSWERS if n not in required and not marks.is_ignored(n)]
    found = [(n, value) for n in ([named] if named else free) for value in _values_at(fields, n)]
    name, answer = found[0] if found else ("", None)
    spent = {name, *RESPONSES}.difference(map(field_name, columns.values()))
    asked = {n: value for n, value in fields.items() if n not in spent}
    known = (*PROMPTS, *CONVERSATIONS, "text")
    if not any(each in asked or each in columns for each in known):
        columns["prompt"] = _problem(fields)
    options = replace(options, columns=columns)
    if not name and ("messages" in columns or asked.keys() & CONVERSATIONS):
        name, answer = _final_response(place, asked, options)
    own = [field_name(columns[role]) for role in ("prompt", "messages") if role in columns]
    cells = (asked.get(each) for each in own or known)
    has_messages = any(isinstance(messages_in_cell(c, options.data_version), list) for c in cells)
    for chat, others in parse_prompts(place, asked, options):
        if chat.messages and chat.messages[-1]["role"] == "assistant":
            raise JobError(
                "The prompt ends with a message of the assistant, which the model cannot continue. "
                "Remove that message."
            )
        if chat.messages and not any(each["content"].strip() for each in chat.messages):
            raise JobError("The record has no prompt. Add one, or remove the record.")
        check_size(chat)
        left = {**others, **{n: fields[n] for n in fields.keys() & spent}}
        unused = [n for n, v in left.items() if is_filled(v) and n != name.partition(".")[0]]
        yield Question(chat, has_messages, name, None if _is_blank(answer) else answer, unused)


def _is_blank(value: object) -> bool:
    return not is_filled(value.strip() if isinstance(value, str) else value)


def _values_at(fields: Mapping[str, Any], path: str) -> list[Any]:
    """Return the value at a path such as `reward_model.ground_truth` in a list, if it exists."""
    if path in fields:
        return [fields[path]]
    first, _, rest = path.partition(".")
    inner = parse_cell(fields.get(first)) if rest else None
    return _values_at(fields_of(inner), rest) if isinstance(inner, dict) else []


def _problem(fields: Mapping[str, Any]) -> str:
    if PROBLEM not in fields:
        raise JobError(
            f"The record has the fields {', '.join(fields):.200}, but needs a `prompt`. Add it, or "
            "name your own field with --columns prompt=NAME."
        )
    return PROBLEM


def _final_response(place: str, fields: dict[str, Any], options: ChatOptions) -> tuple[str, Any]:
    """Return the last message of a conversation as the answer, if it is the assistant's."""
    if "prompt" not in options.columns:
        messages = parse_chat(place, fields | {"response": ""}, options)[0].messages
        if messages and messages[-1]["role"] == "assistant":
            return "messages", messages[-1]["content"]
    return "", None
