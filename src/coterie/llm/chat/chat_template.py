"""Renders conversations with a model's chat template, in the same way for training and serving."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import date
from functools import lru_cache, partial
from typing import Any, Literal

from coterie.config.chat_options import SYSTEM_PROMPT
from coterie.errors import JobError, quoted, quoted_json
from coterie.llm.chat.image_parts import (
    IMAGE_PART,
    IMAGES,
    content_parts,
    images_of,
    is_image_part,
    joined_parts,
)

Message = Mapping[str, Any]
Tools = Sequence[Mapping[str, Any]] | None
ContentForm = Literal["text", "parts", "none"]

NO_TOOLS = (
    "The model's chat template does not support tools. Remove `tools` and `tool_calls`, or use a "
    "model that supports them."
)
NO_VISION = (
    "The conversation has an image, but this model reads only text. Remove the image, or use a "
    "model with a vision encoder."
)
ROLES = ("system", "user", "assistant", "tool")
# For base models. It adds no tokens, whose embeddings a LoRA adapter could not learn.
PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}"
    "{% for message in messages %}"
    "{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{{ (eos_token or '') if message['role'] == 'assistant' else '' }}{{ '\\n\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
# These texts stand for the parts of a message in the conversations that probe a template.
ANSWER = "CoterieAnswer"
REASONING = "CoterieReasoning"
QUESTION: Message = {"role": "user", "content": "CoterieQuestion"}
PLAIN_RESPONSE: Message = {"role": "assistant", "content": ANSWER}
REASONED_RESPONSE: Message = {**PLAIN_RESPONSE, **dict.fromkeys(REASONING_FIELDS, REASONING)}

_content_forms: dict[str, ContentForm] = {}  # by the source of a template


@dataclass(frozen=True)
class ChatTemplate:
    """A tokenizer's chat template, or `PLAIN_TEMPLATE` if it has none, with its variables."""

    tokenizer: Any
    variables: Mapping[str, Any] = field(default_factory=dict)
    day: date | None = None  # the date that the template sees, or None for today

    def with_variables(self, variables: Mapping[str, Any]) -> ChatTemplate:
        """Return the template with more variables, which replace those of the same name."""
        return replace(self, variables={**self.variables, **variables})

    def writes_date(self) -> bool:
        """Return whether prompts depend on the day on which they are rendered."""
        first, second = (replace(self, day=date(2000 + n, n, n)) for n in (1, 2))
        return first.probe([QUESTION], None, True) != second.probe([QUESTION], None, True)

    def prompt(self, messages: Sequence[Message], tools: Tools) -> str:
        """Return the text after which the model generates the assistant's next message."""
        text = self.text(messages, tools, is_prompt=True)
        self.check_roles(messages, tools, text)
        self.check_tools(messages, tools, text, is_prompt=True)
        self._check_images(messages, tools, text)
        return text

    def text(self, messages: Sequence[Message], tools: Tools, is_prompt: bool) -> str:
        """Render checked messages, or raise JobError if the template refuses them."""
        form = self._content_form()
        written = [_with_parts(m) if form == "parts" or images_of([m]) else m for m in messages]
        text = self._apply(written, tools, is_prompt)
        if form == "none" and messages[-1]["content"].strip() not in text:
            raise JobError(
                "The model's chat template leaves out the text of messages. Use a model for text."
            )
        return check_text(text, "The conversation")

    def probe(
        self, messages: Sequence[Message], tools: Tools = None, is_prompt: bool = False
    ) -> str:
        """Render a made-up conversation, or return "" if the template refuses it."""
        try:
            return self.text(messages, tools, is_prompt)
        except JobError:
            return ""

    def check_roles(self, messages: Sequence[Message], tools: Tools, prompt: str) -> None:
        """Raise JobError if the rendered `prompt` leaves out a system message or a tool result."""
        for role in ("system", "tool"):
            positions = [n for n, message in enumerate(messages) if message["role"] == role]
            # Checking every message would take quadratic time.
            for position in (*positions[:1], *positions[1:][-1:]):
                if messages[position]["content"].strip() in prompt:
                    continue
                changed = [*messages]  # The template may only have reformatted the text.
                changed[position] = {**messages[position], "content": "Another text"}
                if prompt == self.probe(changed, tools, is_prompt=True):
                    raise JobError(
                        f"The model's chat template leaves out message {position + 1}, which has "
                        f"the role `{role}`. Move its text into a user's message."
                    )

    def check_tools(
        self, messages: Sequence[Message], tools: Tools, text: str, is_prompt: bool
    ) -> None:
        """Raise JobError if the rendered `text` leaves out the tools or the tool calls."""
        without_calls = [without_fields(each, ["tool_calls"]) for each in messages]
        if tools and text == self.probe(messages, None, is_prompt):
            raise JobError(NO_TOOLS)
        if without_calls != list(messages) and text == self.probe(without_calls, tools, is_prompt):
            raise JobError(NO_TOOLS)

    def places_images(self) -> bool:
        """Check whether the template writes a placeholder for an image beside a user's text."""
        texts = [
            self.probe([{**QUESTION, **joined_parts([*parts, QUESTION["content"]])}], None, True)
            for parts in ([], [IMAGE_PART])
        ]
        # A template for texts may print the list of parts.
        is_printed = str(IMAGE_PART) in texts[1] or json.dumps(IMAGE_PART) in texts[1]
        return QUESTION["content"] in texts[1] and texts[0] != texts[1] and not is_printed

    def _check_images(self, messages: Sequence[Message], tools: Tools, prompt: str) -> None:
        """Raise JobError unless each message's images have a place in the rendered `prompt`."""
        for position, message in enumerate(messages):
            if not images_of([message]):
                continue
            changed = [*messages]
            changed[position] = {**message, "content": [IMAGE_PART, *content_parts(message)]}
            if not self.places_images() or prompt == self.probe(changed, tools, is_prompt=True):
                raise JobError(
                    f"The model's chat template has no place for the image in message "
                    f"{position + 1}. Put images into a user's message, and use the model's "
                    "instruction-tuned version."
                )

    def system_line(self) -> str:
        """Return the Jinja line that adds `SYSTEM_PROMPT` unless there is a system message."""
        has_parts = self._content_form() == "parts"
        content = f'[{{"type": "text", "text": {SYSTEM_PROMPT}}}]' if has_parts else SYSTEM_PROMPT
        return (
            f'{{%- set messages = [{{"role": "system", "content": {content}}}] + messages '
            f'if {SYSTEM_PROMPT} and messages[0]["role"] != "system" else messages %}}\n'
        )

    def _content_form(self) -> ContentForm:
        """Find out whether the template reads a message's text as a string or as parts."""
        source = str(self.tokenizer.chat_template)
        probe = (QUESTION, PLAIN_RESPONSE)
        if source not in _content_forms:
            found: ContentForm = "none"
            forms: dict[ContentForm, Any] = {"parts": [*map(_with_parts, probe)], "text": probe}
            for form, messages in forms.items():
                with suppress(JobError):
                    text = ChatTemplate(self.tokenizer)._apply(messages, None, is_prompt=False)
                    found = form if ANSWER in text and QUESTION["content"] in text else found
            _content_forms[source] = found
        return _content_forms[source]

    def _apply(self, messages: Sequence[Message], tools: Tools, is_prompt: bool) -> str:
        from jinja2 import TemplateError

        apply = partial(
            self.tokenizer.apply_chat_template,
            tools=list(tools) if tools else None,
            add_generation_prompt=is_prompt,
            tokenize=False,
            **self.variables,
        )
        try:
            apply = partial(apply, chat_template=self._source(tools))
            try:
                return str(apply(list(messages)))
            except TypeError:  # Some templates join the arguments of a call to other strings.
                return str(apply([*map(_with_encoded_arguments, messages)]))
        except (TemplateError, TypeError, ValueError, LookupError, RecursionError) as error:
            raise JobError(
                f"The model's chat template refuses the conversation ({quoted(error):.200}). "
                "Change the messages, or use another model."
            ) from None

    def _source(self, tools: Tools) -> str:
        source = self.system_line() if self.variables.get(SYSTEM_PROMPT) else ""
        if not self.tokenizer.chat_template:
            return source + PLAIN_TEMPLATE
        source += self.tokenizer.get_chat_template(None, tools or None)
        return _on_day(source, self.day) if self.day else source


@lru_cache(maxsize=8)
def _on_day(source: str, day: date) -> str:
    """Replace the template's clock by a macro, because its variables cannot be functions."""
    text = "format"
    for code in sorted(set(re.findall(r"%-?[A-Za-z]", source))):
        with suppress(ValueError):  # The code may be the start of a statement instead.
            text += f".replace({code!r}, {day.strftime(code)!r})"
    return f"{{% macro strftime_now(format) %}}{{{{ {text} }}}}{{% endmacro %}}\n{source}"


def _with_parts(message: Message) -> Message:
    if not isinstance(message["content"], str):
        return message
    if images_of([message]):
        return {**without_fields(message, [IMAGES]), "content": content_parts(message)}
    return {**message, "content": [{"type": "text", "text": message["content"]}]}


def _with_encoded_arguments(message: Message) -> Message:
    calls = []
    for call in message.get("tool_calls", ()):
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        calls.append({**call, "function": {**call["function"], "arguments": arguments}})
    return {**message, "tool_calls": calls} if calls else message


def without_fields(message: Message, names: Collection[str]) -> Message:
    """Return a copy of a message that lacks these fields."""
    return {name: value for name, value in message.items() if name not in names}


def render_text(tokenizer: Any, messages: Sequence[Message], tools: Tools, is_prompt: bool) -> str:
    """Apply the tokenizer's chat template, or `PLAIN_TEMPLATE` if it has none."""
    return ChatTemplate(tokenizer).text(messages, tools, is_prompt)


def closing_tokens(tokenizer: Any) -> list[str]:
    """Return the added tokens that the chat template writes after a response, in their order."""
    ending = ChatTemplate(tokenizer).probe([QUESTION, PLAIN_RESPONSE]).rpartition(ANSWER)[2]
    tokens = {*tokenizer.all_special_tokens, *tokenizer.get_added_vocab()}
    found = [token for token in tokens if token.strip() and token in ending]
    return sorted(found, key=lambda token: (ending.index(token), -len(token)))


def end_of_turn(tokenizer: Any) -> str | None:
    """Return the token with which the chat template ends a response, if there is one."""
    reasoned = ChatTemplate(tokenizer).probe([QUESTION, REASONED_RESPONSE])
    inside = reasoned.partition(REASONING)[2].partition(ANSWER)[0]  # The response goes on there.
    return next((token for token in closing_tokens(tokenizer) if token not in inside), None)


def end_token_ids(tokenizer: Any) -> set[int]:
    """Return the ids of the tokens that end a text or a response."""
    tokens = (tokenizer.eos_token, end_of_turn(tokenizer))
    return {tokenizer.convert_tokens_to_ids(token) for token in tokens if token}


def check_messages(messages: object) -> list[dict[str, Any]]:
    """Convert messages in OpenAI's format to the form that chat templates expect.

    >>> check_messages([{"role": "developer", "content": [{"type": "text", "text": "Be brief."}]}])
    [{'role': 'system', 'content': 'Be brief.'}]
    """
    if not isinstance(messages, list | tuple) or not messages:
        raise JobError(
            f"The conversation is {quoted_json(messages)}. Write it as a list of one or more "
            "messages."
        )
    return [_check_message(each, f"Message {n}") for n, each in enumerate(messages, start=1)]


def _check_message(message: object, name: str) -> dict[str, Any]:
    if not isinstance(message, Mapping):
        raise JobError(
            f"{name} is {quoted_json(message)}. Write it as an object with `role` and `content`."
        )
    checked = {key: value for key, value in message.items() if value is not None}
    role = "system" if checked.get("role") == "developer" else checked.get("role")
    if role not in ROLES:
        raise JobError(f"{name} has the role {quoted_json(role)}. Use one of {', '.join(ROLES)}.")
    if checked.get("function_call"):
        raise JobError(f"{name} has the deprecated `function_call`. Write it as `tool_calls`.")
    if calls := checked.pop("tool_calls", None):
        listed = calls if isinstance(calls, list) else [calls]
        checked["tool_calls"] = [_check_call(call, name) for call in listed]
    elif "content" not in checked:
        raise JobError(f"{name} has no `content`. Add it.")
    content = _content(checked.get("content", ""), name)
    if IMAGES in content and role == "assistant":
        raise JobError(f"{name} is a response with an image, which no model can write. Remove it.")
    return {**checked, "role": role, **content}


def _content(content: object, name: str) -> dict[str, Any]:
    if not isinstance(content, list):
        return {"content": check_text(content, f"The content of {name.lower()}")}
    return joined_parts(part if is_image_part(part) else _text_of(part, name) for part in content)


def _text_of(part: object, name: str) -> str:
    if not isinstance(part, Mapping) or part.get("type") != "text":
        kind = quoted_json(part.get("type") if isinstance(part, Mapping) else None)
        raise JobError(
            f"{name} has a part that is neither a text nor an image, because its `type` is {kind}. "
            "Correct or remove that part."
        )
    if "text" not in part:
        raise JobError(f"{name} has a part with no field `text`. Put its text into that field.")
    return check_text(part["text"], f"A part of {name.lower()}")


def _check_call(call: object, name: str) -> dict[str, Any]:
    """Parse the arguments of a tool call, which templates expect as an object."""
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not (isinstance(call, Mapping) and isinstance(function, Mapping) and function.get("name")):
        raise JobError(f"{name} has a tool call without `function.name`. Add the name.")
    arguments = function.get("arguments") or {}
    try:
        parsed = json.loads(arguments) if isinstance(arguments, str) else arguments
    except ValueError, RecursionError:
        raise JobError(
            f"{name} has a tool call whose arguments are not valid JSON. Correct them."
        ) from None
    return {**call, "type": "function", "function": {**function, "arguments": parsed}}


def check_text(value: object, name: str) -> str:
    """Return the value if it is a string that a tokenizer can encode."""
    if not isinstance(value, str):
        raise JobError(f"{name} is {quoted_json(value)}, but must be a text. Correct it.")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        broken = value[error.start]
        raise JobError(f"{name} contains the broken character {broken!a}. Remove it.") from None
    return value
