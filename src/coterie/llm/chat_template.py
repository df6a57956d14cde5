"""Renders conversations with a model's chat template, in the same way for training and serving."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from coterie.errors import JobError, quoted

Message = Mapping[str, Any]
Tools = Sequence[Mapping[str, Any]] | None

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
_PROBE = ({"role": "user", "content": "Question"}, {"role": "assistant", "content": "Answer"})
_SURROGATE = re.compile("[\ud800-\udfff]")


def render_prompt(tokenizer: Any, messages: Sequence[Message], tools: Tools = None) -> list[int]:
    """Return the token ids of a conversation, followed by the start of the assistant's turn.

    Raises:
        JobError: If a message is malformed, or the template cannot express the conversation.
    """
    checked = check_messages(messages)
    text = render_text(tokenizer, checked, tools, is_prompt=True)
    check_role_support(tokenizer, checked, tools, text)
    check_tool_support(tokenizer, checked, tools, text, is_prompt=True)
    return list(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])


def render_text(tokenizer: Any, messages: Sequence[Message], tools: Tools, is_prompt: bool) -> str:
    """Apply the tokenizer's chat template, or `PLAIN_TEMPLATE` if it has none."""
    from jinja2 import TemplateError

    try:
        text = tokenizer.apply_chat_template(
            list(messages),
            tools=list(tools) if tools else None,
            chat_template=None if tokenizer.chat_template else PLAIN_TEMPLATE,
            add_generation_prompt=is_prompt,
            tokenize=False,
        )
    except (TemplateError, TypeError, ValueError, LookupError) as error:
        raise JobError(
            f"The model's chat template refuses the conversation ({quoted(error):.200}). Change "
            "the messages, or use another model."
        ) from None
    if messages[-1]["content"].strip() not in text:
        if messages is _PROBE:
            raise JobError(
                "The model's chat template leaves out the text of messages, as some templates for "
                "images do. Use a model for text."
            )
        render_text(tokenizer, _PROBE, None, is_prompt=False)  # It may only have been reformatted.
    return check_text(text, "The conversation")


def check_role_support(
    tokenizer: Any, messages: Sequence[Message], tools: Tools, prompt: str
) -> None:
    """Raise JobError if the rendered `prompt` leaves out a system message or a tool's result."""
    for role in ("system", "tool"):
        positions = [n for n, message in enumerate(messages) if message["role"] == role]
        # Checking every message would take quadratic time.
        for position in (*positions[:1], *positions[1:][-1:]):
            if messages[position]["content"].strip() in prompt:
                continue
            changed = [*messages]  # The template may only have reformatted the text.
            changed[position] = {**messages[position], "content": "Another text"}
            if prompt == render_text(tokenizer, changed, tools, is_prompt=True):
                raise JobError(
                    f"The model's chat template leaves out message {position + 1}, which has the "
                    f"role `{role}`. Move its text into a user's message."
                )


def check_tool_support(
    tokenizer: Any, messages: Sequence[Message], tools: Tools, text: str, is_prompt: bool
) -> None:
    """Raise JobError if the rendered `text` leaves out the tools or the tool calls."""
    without_calls = [{k: v for k, v in each.items() if k != "tool_calls"} for each in messages]
    if (tools and text == render_text(tokenizer, messages, None, is_prompt)) or (
        without_calls != list(messages)
        and text == render_text(tokenizer, without_calls, tools, is_prompt)
    ):
        raise JobError(
            "The model's chat template does not support tools. Remove `tools` and `tool_calls`, "
            "or use a model that supports them."
        )


def end_of_turn(tokenizer: Any) -> str | None:
    """Return the token with which the chat template ends a response, if there is one."""
    try:
        ending = render_text(tokenizer, _PROBE, None, is_prompt=False).rpartition("Answer")[2]
    except JobError:
        return None
    tokens = {*tokenizer.all_special_tokens, *tokenizer.get_added_vocab()}
    found = [token for token in tokens if token.strip() and token in ending]
    return min(found, key=lambda token: (ending.index(token), -len(token)), default=None)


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
            f"The conversation is {_shown(messages)}. Write it as a list of one or more messages."
        )
    return [_check_message(each, f"Message {n}") for n, each in enumerate(messages, start=1)]


def _check_message(message: object, name: str) -> dict[str, Any]:
    if not isinstance(message, Mapping):
        raise JobError(
            f"{name} is {_shown(message)}. Write it as an object with `role` and `content`."
        )
    checked = {key: value for key, value in message.items() if value is not None}
    role = "system" if checked.get("role") == "developer" else checked.get("role")
    if role not in ROLES:
        raise JobError(f"{name} has the role {_shown(role)}. Use one of {', '.join(ROLES)}.")
    if checked.get("function_call"):
        raise JobError(f"{name} has the deprecated `function_call`. Write it as `tool_calls`.")
    if calls := checked.pop("tool_calls", None):
        listed = calls if isinstance(calls, list) else [calls]
        checked["tool_calls"] = [_check_call(call, name) for call in listed]
    elif "content" not in checked:
        raise JobError(f"{name} has no `content`. Add it.")
    return {**checked, "role": role, "content": _content(checked.get("content", ""), name)}


def _content(content: object, name: str) -> str:
    if not isinstance(content, list):
        return check_text(content, f"The content of {name.lower()}")
    if not all(isinstance(part, Mapping) and part.get("type") == "text" for part in content):
        raise JobError(f"{name} has a part that is not of the type `text`. Remove that part.")
    if not all("text" in part for part in content):
        raise JobError(f"{name} has a part with no field `text`. Put its text into that field.")
    return "\n".join(check_text(part.get("text"), f"A part of {name.lower()}") for part in content)


def _check_call(call: object, name: str) -> dict[str, Any]:
    """Parse the arguments of a tool call, which templates expect as an object."""
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not (isinstance(call, Mapping) and isinstance(function, Mapping) and function.get("name")):
        raise JobError(f"{name} has a tool call without `function.name`. Add the name.")
    arguments = function.get("arguments") or {}
    try:
        parsed = json.loads(arguments) if isinstance(arguments, str) else arguments
    except (ValueError, RecursionError):
        raise JobError(
            f"{name} has a tool call whose arguments are not valid JSON. Correct them."
        ) from None
    return {**call, "type": "function", "function": {**function, "arguments": parsed}}


def check_text(value: object, name: str) -> str:
    """Return the value if it is a string that a tokenizer can encode."""
    if not isinstance(value, str):
        raise JobError(f"{name} is {_shown(value)}, but must be a text. Correct it.")
    if found := _SURROGATE.search(value):
        raise JobError(f"{name} contains the broken character {found[0]!a}. Remove it.")
    return value


def _shown(value: object) -> str:
    return f"{json.dumps(value, default=str):.60}"
