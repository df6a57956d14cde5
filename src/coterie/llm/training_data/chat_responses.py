"""Writes each response as the model would have to generate it after the prompt that it is served.

Most templates render a conversation as its prompt followed by its response. Those of thinking
models often do not: the prompt may open or close a thought, and reasoning may be left out.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    ANSWER,
    NO_TOOLS,
    PLAIN_RESPONSE,
    QUESTION,
    REASONED_RESPONSE,
    REASONING,
    REASONING_FIELDS,
    ChatTemplate,
    Message,
    Tools,
    without_fields,
)
from coterie.llm.chat.tool_calls import PROBE_CALL
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_rendering import Turn, num_shared
from coterie.llm.training_data.chats import Chat

CLOSING_TAG = re.compile(r"</[\w:]+>|\[/\w+\]|<\w+\|>")
_OPENING_TAG = re.compile(r"(<[\w:]+>|\[\w+\])(\s*)$")
_UNIT = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+\]|.", re.DOTALL)  # Tags are compared as a whole.
_MARK = "CoterieMark"
_END = "CoterieEnd"
_NOT_FOUND = (
    "The model's chat template changes the response, so its tokens cannot be found. Write the "
    "formatted conversations into a `text` field, and pass --columns text=text."
)


class _Thought(NamedTuple):
    """The text that a model generates before and after its reasoning."""

    before: str
    after: str

    @property
    def is_open(self) -> bool:
        """Whether the prompt has started the thought, which every response must then close."""
        return not self.before.strip()


class _Frame(NamedTuple):
    """What surrounds an answer. A tail is the text after the last message of a prompt."""

    lead: str  # the tail of a whole conversation, up to the text of its response
    thought: _Thought | None


@dataclass
class _Context:
    """The messages before a response."""

    template: ChatTemplate
    messages: Sequence[Message]
    tools: Tools
    prompt: str

    def continuation(self, response: Message) -> str | None:
        """Return what the template writes after the prompt, or None if it departs from it."""
        whole = self.template.text([*self.messages, response], self.tools, is_prompt=False)
        if whole.startswith(self.prompt):
            return whole[len(self.prompt) :]
        tail = self.tail(response)  # A template may render the history differently in a prompt.
        return tail[len(self.prompt_tail) :] if tail.startswith(self.prompt_tail) else None

    def probe(self, response: Message) -> str:
        """Return the continuation of a made-up response, or "" if it has none."""
        try:
            return self.continuation(response) or ""
        except JobError:
            return ""

    @cached_property
    def prompt_tail(self) -> str:
        return self.tail()

    def tail(self, *response: Message) -> str:
        """Return the text after the last message, of the prompt or of a whole conversation."""
        *earlier, last = self.messages
        messages = [*earlier, _with_suffix(last, _MARK), *response]
        text = self.template.text(messages, self.tools, is_prompt=not response)
        if _MARK not in text:
            raise JobError(_NOT_FOUND)
        return text.rpartition(_MARK)[2]


class ServedTurns:
    """Renders a response for training, after the server's prompt and up to its stop token."""

    def __init__(self, template: ChatTemplate, endings: Endings) -> None:
        self._template = template
        self._endings = endings
        self._frames: dict[str, _Frame] = {}  # by the tail of the prompt
        self._closes_thought: dict[str, bool] = {}  # by tag

    def __call__(self, chat: Chat, position: int) -> Turn:
        before = chat.messages[:position]
        message = chat.messages[position]
        prompt = self._template.prompt(before, chat.tools)
        context = _Context(self._template, before, chat.tools, prompt)
        written, lacks_reasoning = self._write(context, message)
        response = self._endings.ended(written, message)
        if "tool_calls" in message:
            _check_calls(message, lambda other: self._is_written_as(context, other, response))
        return Turn(prompt, response, lacks_reasoning)

    def unfinished(self, messages: Sequence[Message], tools: Tools) -> str:
        """Return the prompt of the last message, followed by that message up to its text's end."""
        *before, message = messages
        context = _Context(self._template, before, tools, self._template.prompt(before, tools))
        written, end, _ = self._write(context, _with_suffix(message, _END))[0].rpartition(_END)
        if not end:
            raise JobError(
                "The model's chat template changes the last response, so the model cannot continue "
                "it. End the conversation with a user's message."
            )
        return context.prompt + written

    def _is_written_as(self, context: _Context, message: Message, response: str) -> bool:
        try:
            written = self._write(context, message)[0]
            return self._endings.cut(written, message) == self._endings.cut(response, message)
        except JobError:
            return False

    def _write(self, context: _Context, message: Message) -> tuple[str, bool]:
        """Return the text that follows the prompt, and whether it lacks the reasoning."""
        written = context.continuation(message)
        reasoning = reasoning_of(message)
        if written is not None and _closes_twice(written, message["content"]):
            written = None
        if written is not None and _has_both(written, reasoning, message["content"].strip()):
            return written, False
        frame = self._frame(context)
        inline, tag, content = self._split_inline(message["content"], frame)
        has_inline = any(len(unit) == 1 and unit.strip() for unit in _UNIT.findall(inline))
        if written is not None and (
            not (reasoning or has_inline) or _MARK in context.probe(_marked(message, tag))
        ):
            return written, False  # The template has only reformatted the message.
        bare = {**without_fields(message, REASONING_FIELDS), "content": content}
        answer = _answer(context, bare, frame)
        thought = frame.thought
        if inline and not reasoning and tag not in context.prompt_tail:
            return _after_opening(inline, context.prompt_tail) + answer, False
        if thought is not None and (reasoning or thought.is_open):
            return thought.before + reasoning + thought.after + answer, False
        if (plain := context.continuation(bare)) is None:
            has_space = frame.lead.endswith(" ") and not context.prompt[-1].isspace()
            plain = " " * has_space + answer
        return plain, bool(reasoning) or has_inline

    def _frame(self, context: _Context) -> _Frame:
        if context.prompt_tail not in self._frames:
            lead, answer, _ = context.tail(PLAIN_RESPONSE).rpartition(ANSWER)
            if not answer:
                raise JobError(_NOT_FOUND)
            self._frames[context.prompt_tail] = _Frame(lead, _find_thought(context, lead))
        return self._frames[context.prompt_tail]

    def _split_inline(self, content: str, frame: _Frame) -> tuple[str, str, str]:
        """Return a thought at the start of a text, the tag that closes it, and the answer."""
        for found in CLOSING_TAG.finditer(content):
            if (frame.thought and found[0] in frame.thought.after) or self._is_read(found[0]):
                answer = content[found.end() :].lstrip()
                return content[: len(content) - len(answer)], found[0], answer
        return "", "", content

    def _is_read(self, tag: str) -> bool:
        """Return whether the template treats the text before a tag as a thought."""
        if tag not in self._closes_thought:
            response = {**PLAIN_RESPONSE, "content": f"{REASONING} {tag} {ANSWER}"}
            texts = map(
                self._template.probe, ([QUESTION, response], [QUESTION, response, QUESTION])
            )
            self._closes_thought[tag] = any(t and response["content"] not in t for t in texts)
        return self._closes_thought[tag]


def reasoning_of(message: Message) -> str:
    """Return the reasoning in a message's fields, or "" if it has none."""
    texts = (value for name in REASONING_FIELDS if isinstance(value := message.get(name), str))
    return next(filter(None, map(str.strip, texts)), "")


def with_reasoning_in_text(message: Message) -> Message:
    """Write a response's reasoning before its answer, as the data of distilled models does."""
    if message["role"] != "assistant" or not (reasoning := reasoning_of(message)):
        return message
    content = f"<think>\n{reasoning}\n</think>\n\n{message['content']}"
    return {**without_fields(message, REASONING_FIELDS), "content": content}


def _has_both(written: str, reasoning: str, content: str) -> bool:
    return content in written and reasoning in written[: written.rfind(content)]


def _closes_twice(written: str, content: str) -> bool:
    """Return whether the template closes an empty thought although the text has its own."""
    tag = CLOSING_TAG.match(written.lstrip())
    return tag is not None and 0 < content.count(tag[0]) < written.count(tag[0])


def _marked(message: Message, tag: str) -> Message:
    """Add a mark to the reasoning, which is in a field or else before a tag in the text."""
    if reasoning_of(message):
        return {**message, **{name: _MARK for name in REASONING_FIELDS if name in message}}
    return {**message, "content": message["content"].replace(tag, _MARK + tag, 1)}


def _with_suffix(message: Message, suffix: str) -> Message:
    return {**message, "content": message["content"] + suffix}


def _num_shared_chars(first: str, second: str) -> int:
    """Return the length of the common prefix, which does not end within a tag."""
    units = _UNIT.findall(first)
    return sum(map(len, units[: num_shared(units, _UNIT.findall(second[: len(first) + 100]))]))


def _answer(context: _Context, bare: Message, frame: _Frame) -> str:
    """Return the rendered text and tool calls of a message that has no reasoning."""
    tail = context.tail(bare)
    return tail[_num_shared_chars(frame.lead, tail) :]


def _after_opening(inline: str, prompt_tail: str) -> str:
    """Remove the tag that opens a thought if the prompt already ends with it."""
    opening = _OPENING_TAG.search(prompt_tail)
    if opening and inline.lstrip().startswith(opening[1]):
        return inline.lstrip().removeprefix(opening[1]).removeprefix(opening[2])
    return inline


def _find_thought(context: _Context, lead: str) -> _Thought | None:
    """Find out how reasoning follows the prompt, or return None if it cannot."""
    before, reasoning, rest = context.probe(REASONED_RESPONSE).partition(REASONING)
    if reasoning and ANSWER in rest and not before.strip():
        return _Thought(before, rest.partition(ANSWER)[0])
    # Some templates keep reasoning only before a tool call, although the model always writes it.
    call = {"content": "", "tool_calls": [PROBE_CALL]}
    plain = context.probe({**PLAIN_RESPONSE, **call})
    before, reasoning, rest = context.probe({**REASONED_RESPONSE, **call}).partition(REASONING)
    if reasoning and plain and rest.endswith(plain):
        return _Thought(before, rest.removesuffix(plain))
    # Others never write reasoning, but end their prompt with a tag that is not yet closed.
    tail = context.prompt_tail
    if opening := _OPENING_TAG.search(tail[_num_shared_chars(tail, lead) :]):
        tag, space = opening.groups()
        return _Thought("", f"{space}{tag[0]}/{tag[1:]}{space * 2}")
    return None


def _check_calls(message: Message, is_same: Callable[[Message], bool]) -> None:
    """Raise JobError if a response stays the same without its first or its last tool call."""
    calls = message["tool_calls"]
    if is_same(without_fields(message, ["tool_calls"])):
        raise JobError(NO_TOOLS)
    fewer = (calls[:-1], calls[1:]) if len(calls) > 1 else ()
    if any(is_same({**message, "tool_calls": each}) for each in fewer):
        raise JobError(
            f"A response has {len(calls)} tool calls, but the model's chat template writes only "
            "one. Give each call its own response, followed by its result."
        )
