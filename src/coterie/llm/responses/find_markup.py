"""Finds a model's markup by rendering made-up responses with its template and parsing them back."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    ANSWER,
    PLAIN_RESPONSE,
    QUESTION,
    REASONED_RESPONSE,
    REASONING,
    ChatTemplate,
    Message,
)
from coterie.llm.chat.tool_calls import PROBE, PROBE_CALL, PROBE_TOOL
from coterie.llm.responses.calls_in_text import names_calls_by_id, with_names_in_ids
from coterie.llm.responses.cursor import TAG
from coterie.llm.responses.events import collect
from coterie.llm.responses.markup import NAME, THINK, ArgumentTags, CallFormat, Markup, Thought
from coterie.llm.responses.parser import ResponseParser
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_rendering import num_shared
from coterie.llm.training_data.chat_responses import ServedTurns
from coterie.llm.training_data.chats import Chat

# Some templates never write a thought, although their models do.
COMMON_THOUGHTS = (
    THINK,
    Thought("[THINK]", "[/THINK]"),
    Thought("<|channel>thought\n", "<channel|>"),
)
_UNIT = re.compile(rf"{TAG.pattern}|.", re.DOTALL)
_SECOND = "coterie_second"
_KEYS = ("coterie_a", "coterie_b")
_STRING = "CoterieString"
_NUMBER = 7301
_ARGUMENTS = dict(zip(_KEYS, (_STRING, _NUMBER), strict=True))
_TYPES = {
    key: {"type": kind, "description": "A value."}
    for key, kind in zip(_KEYS, ("string", "integer"), strict=True)
}
_SCHEMA = {"type": "object", "properties": _TYPES, "required": []}
_TOOLS = [
    {
        **PROBE_TOOL,
        "function": {"name": name, "description": "Does nothing.", "parameters": _SCHEMA},
    }
    for name in (PROBE, _SECOND)
]
_PARTS = re.compile(
    f"(.*?){PROBE}(.*?){_KEYS[0]}(.*?){_STRING}(.*?){_KEYS[1]}(.*?){_NUMBER}(.*)", re.DOTALL
)


def find_markup(template: ChatTemplate, end_tokens: Collection[int] = ()) -> Markup:
    """Return the markup of responses. It has no calls unless a made-up call is parsed correctly."""
    markup = find_sections(template)
    writer = ResponseWriter(template, end_tokens, markup)
    if (calls := _find_calls(writer)) is None or not writer.reads_back(calls, PROBE):
        return markup
    if calls.separator is not None and not writer.reads_back(calls, PROBE, _SECOND):
        calls = replace(calls, separator=None)
    return replace(markup, calls=calls)


def lists_tools(template: ChatTemplate) -> bool:
    """Return whether the template tells the model about the tools."""
    return template.probe([QUESTION], _TOOLS, True) not in (
        "",
        template.probe([QUESTION], None, True),
    )


class ResponseWriter:
    """Writes made-up responses as the model would generate them, without their end token."""

    def __init__(self, template: ChatTemplate, end_tokens: Collection[int], markup: Markup) -> None:
        self._endings = Endings(template, end_tokens)
        self._turns = ServedTurns(template, self._endings)
        self._tools = _TOOLS if lists_tools(template) else None
        self._markup = markup
        self._template = template
        self._names_calls_by_id = names_calls_by_id(template)

    def write(self, message: Message) -> tuple[str, str]:
        """Return a prompt and the response, which are empty if the template refuses the message."""
        if self._names_calls_by_id:
            (message,) = with_names_in_ids([message])
        try:
            turn = self._turns(Chat("", [QUESTION, message], self._tools), 1)
        except JobError:
            return "", self._in_history(message)
        return turn.prompt, self._endings.split(turn.response)[0]

    def _in_history(self, message: Message) -> str:
        """Return a response that its results follow. Some templates write no calls in the last."""
        calls = message.get("tool_calls", ())
        results = [{"role": "tool", "content": ANSWER, "tool_call_id": c["id"]} for c in calls]
        plain = self._template.probe([QUESTION, PLAIN_RESPONSE, QUESTION], self._tools, True)
        lead = plain.partition(ANSWER)[0]
        text = self._template.probe([QUESTION, message, *results], self._tools, True)
        return self._endings.cut(text[len(lead) :], message) if text.startswith(lead) else ""

    def calls(self, *names: str) -> str:
        """Return the text of some calls, without the empty sections that may precede them."""
        text = self.write(_calling(*names))[1]
        thought = self._markup.thought
        before = text.partition(PROBE)[0]
        if thought and (start := before.rfind(closing := thought.closing.strip())) >= 0:
            return text[start + len(closing) :]
        return text

    def reads_back(self, calls: CallFormat, *names: str) -> bool:
        """Return whether the parser finds exactly these calls in what the template writes."""
        prompt, response = self.write(_calling(*names))
        parser = ResponseParser(replace(self._markup, calls=calls).after(prompt), _TOOLS)
        found = collect([*parser.feed(response), *parser.finish()]).calls
        return found == [(name, json.dumps(_ARGUMENTS)) for name in names]


def _calling(*names: str) -> Message:
    calls = [{**PROBE_CALL, "function": {"name": name, "arguments": _ARGUMENTS}} for name in names]
    return {**PLAIN_RESPONSE, "content": "", "tool_calls": calls}


def find_sections(template: ChatTemplate) -> Markup:
    """Find the markers of a thought, and those of an answer if it has any."""

    def tail(*response: Message, tools: Any = None) -> str:
        text = template.probe([QUESTION, *response], tools, is_prompt=not response)
        return text.rpartition(QUESTION["content"])[2]

    prompt = tail()
    lead = tail(PLAIN_RESPONSE).partition(ANSWER)[0]
    before, reasoning, rest = tail(REASONED_RESPONSE).partition(REASONING)
    closing = rest.partition(ANSWER)[0] if ANSWER in rest else ""
    if not reasoning:  # Some templates keep reasoning only before a call.
        plain = tail(_calling(PROBE), tools=_TOOLS)
        reasoned = tail({**REASONED_RESPONSE, **_calling(PROBE)}, tools=_TOOLS)
        before, reasoning, rest = reasoned.partition(REASONING)
        closing = rest.removesuffix(call := plain[_num_shared(plain, before) :])
        closing = closing if call and rest.endswith(call) else ""
    opening = before[min(_num_shared(before, prompt), _num_shared(before, lead)) :]
    if not opening.strip() and (tags := [*TAG.finditer(before)]):
        opening = before[tags[-1].start() :]
    if not (reasoning and opening.strip() and closing.strip()):
        return Markup(_common_thought(template, prompt))
    answer = lead.removeprefix(prompt) if lead.startswith(prompt) else ""
    if not (answer.strip() and closing.endswith(answer) and closing.removesuffix(answer).strip()):
        return Markup(Thought(opening, closing))
    preamble, text, _ = tail({**_calling(PROBE), "content": ANSWER}, tools=_TOOLS).partition(ANSWER)
    preamble = preamble.removeprefix(prompt) if text and preamble.startswith(prompt) else answer
    thought = Thought(opening, closing.removesuffix(answer))
    return Markup(thought, None, answer, answer if preamble == opening else preamble)


def _common_thought(template: ChatTemplate, prompt_end: str) -> Thought | None:
    """Return the markers that end the prompt, are tokens, or are removed from the history."""
    tokens = template.tokenizer.get_added_vocab()
    for thought in COMMON_THOUGHTS:
        text = f"{thought.opening}{REASONING}{thought.closing}{ANSWER}"
        history = template.probe([QUESTION, {**PLAIN_RESPONSE, "content": text}, QUESTION])
        is_removed = ANSWER in history and REASONING not in history
        is_written = thought.opening in prompt_end or thought.closing in prompt_end
        if is_removed or is_written or thought.closing in tokens:
            return thought
    return None


def _num_shared(first: str, second: str) -> int:
    """Return the length of the common prefix, which does not end within a tag."""
    units = [each[0] for each in _UNIT.finditer(first)]
    others = [each[0] for each in _UNIT.finditer(second)]
    return sum(map(len, units[: num_shared(units, others)]))


def _find_calls(writer: ResponseWriter) -> CallFormat | None:
    one = writer.calls(PROBE)
    if (parts := _PARTS.fullmatch(one)) is None:
        return None
    opening, head, before_string, between, before_other, end = parts.groups()
    found = _find_syntax(head.replace(PROBE, NAME), before_string, between, before_other, end)
    if found is None:
        return None
    first = one.removesuffix(found.closing)
    separator, second, _ = writer.calls(PROBE, _SECOND).removeprefix(first).partition(_SECOND)
    is_parallel = second and PROBE not in separator
    closing = found.closing.rstrip()
    return replace(
        found, opening=opening, closing=closing, separator=separator if is_parallel else None
    )


def _find_syntax(
    head: str, before_string: str, between: str, before_other: str, end: str
) -> CallFormat | None:
    """Recognize the syntax from the texts around a string argument and a number argument."""
    if (brace := re.search(r'\{\s*"$', head)) and "}" in end:
        return CallFormat("json", "", head[: brace.start()], end.partition("}")[2])
    if head.endswith("(") and end.startswith(")"):
        return CallFormat("python", "", head[:-1], end[1:])
    if head.endswith("{") and end.startswith("}"):
        return CallFormat("bare", "", head[:-1], end[1:], quote=before_string.lstrip(": "))
    start = between.rfind("<")
    after_value = between[:start]
    before_key = between[start:]
    is_closed = start > 0 and after_value.strip() and end.startswith(after_value.rstrip())
    if not (is_closed and head.endswith(before_key) and before_string.strip()):
        return None
    tags = ArgumentTags(before_key, before_string, before_other, after_value)
    closing = end[_num_shared(after_value, end) :]
    return CallFormat("tags", "", head.removesuffix(before_key), closing, tags=tags)
