"""Translates a request of the Responses API, which must carry its whole conversation."""

# Pydantic copies mutable defaults.
# ruff: noqa: RUF012

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, ClassVar

from coterie.config.validation import quoted_value
from coterie.serving.http.generation.chat import (
    JSON_OBJECT,
    Chat,
    Decoding,
    extend_message,
    function_tool,
    leave_out_tool,
    output_rules,
    tool_call,
)
from coterie.serving.http.openai_api.parameters import OpenAiParameters
from coterie.serving.http.parameters import (
    Count,
    Json,
    SamplingParameters,
    check_fields,
    invalid,
    unsupported,
)
from coterie.serving.http.response import NOTHING_STORED

NO_LOGPROBS = "Request log-probabilities from /v1/chat/completions."


class ResponsesParameters(SamplingParameters):
    """The body of a request for a response."""

    # `max_tool_calls` limits only the tools that OpenAI runs.
    HARMLESS = (*OpenAiParameters.HARMLESS, "client_metadata", "stream_options", "max_tool_calls")
    NEUTRAL: ClassVar = {"background": False, "truncation": "disabled", "top_logprobs": 0}
    REMEDIES: ClassVar = {
        **dict.fromkeys(("previous_response_id", "conversation", "prompt"), NOTHING_STORED),
        "background": "Use `stream` to follow a long response.",
        "truncation": "Remove it, and shorten `input` when it exceeds the context.",
        "top_logprobs": NO_LOGPROBS,
    }
    OWN_NAMES: ClassVar = {
        "messages": "input",
        "prompt": "input",
        "response_format": "text.format",
        "reasoning_effort": "reasoning.effort",
    }

    input: Any
    instructions: str | None = None
    max_output_tokens: Count | None = None
    tools: list[Json] = []
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True
    text: Json = {}
    reasoning: Json = {}
    include: list[str] = []
    metadata: Json = {}
    chat_template_kwargs: Json | None = None

    def chat(self) -> Chat:
        """Translate the request, or raise `Refusal`."""
        if "message.output_text.logprobs" in self.include:
            raise unsupported("include", "message.output_text.logprobs", NO_LOGPROBS)
        tools = [
            function_tool(_full_name(f), f.get("description"), f.get("parameters"), f.get("strict"))
            for f in self.functions()
        ]
        choice = _tool_choice(self.tool_choice)
        rules = output_rules(tools, choice, self.parallel_tool_calls, self._schema())
        decoding = Decoding(self.sampling_fields(), self.max_output_tokens)
        chat = Chat(self._messages(), rules, decoding, self._effort(), self.chat_template_kwargs)
        match self.input:
            case [*_, {"status": "completed"}]:
                return replace(chat, continues=False)
        return chat

    def functions(self) -> Iterator[Json]:
        """Yield the tools that are functions. Those of a namespace get its name as a field."""
        for index, tool in enumerate(self.tools):
            yield from _functions(tool, f"tools[{index}]")

    def called_fields(self) -> dict[str, Json]:
        """Return the fields that identify a function in a call, by the name that the model sees."""
        return {
            _full_name(each): {key: each[key] for key in ("name", "namespace") if key in each}
            for each in self.functions()
        }

    def _messages(self) -> list[Json]:
        items = [{"role": "user", "content": self.input}] if type(self.input) is str else self.input
        if not isinstance(items, list):
            raise invalid("`input` must be a text or a list of items.", "input")
        messages = [{"role": "system", "content": self.instructions}] if self.instructions else []
        is_cut_off = False
        for index, item in enumerate(items):
            _append(messages, _message(item, f"input[{index}]"), is_cut_off)
            is_cut_off = item.get("status") == "incomplete" and "role" in item
        return messages

    def _schema(self) -> Json | None:
        check_fields(self.text, ("format", "verbosity"), "text")
        if (verbosity := self.text.get("verbosity")) not in (None, "medium"):
            raise unsupported("text.verbosity", verbosity, "Ask for a length in `instructions`.")
        match given := self.text.get("format"):
            case None | {"type": "text"}:
                return None
            case {"type": "json_schema", "schema": dict(schema)}:
                return schema
            case {"type": "json_object"}:
                return JSON_OBJECT
        remedy = 'Send {"type": "json_object"}, or {"type": "json_schema", "schema": ...}.'
        raise unsupported("text.format", given, remedy)

    def _effort(self) -> str | None:
        # The response has the whole reasoning, which makes a summary unnecessary.
        check_fields(self.reasoning, ("effort", "summary", "generate_summary"), "reasoning")
        if not isinstance(effort := self.reasoning.get("effort"), str | None):
            raise unsupported("reasoning.effort", effort, 'Use a level such as "low".')
        return effort


def _functions(tool: object, name: str, namespace: str = "") -> Iterator[Json]:
    match tool:
        case {"type": "function", "name": str()} if isinstance(tool, dict):
            yield tool | ({"namespace": namespace} if namespace else {})
        case {"type": "namespace", "name": str(group), "tools": list(tools)} if not namespace:
            for index, each in enumerate(tools):
                yield from _functions(each, f"{name}.tools[{index}]", group)
        case {"type": str(kind)} if kind not in ("function", "namespace"):
            leave_out_tool(kind)
        case _:
            raise invalid(
                f"`{name}` is not a function with a name. Send it as "
                '{"type": "function", "name": ..., "parameters": ...}.',
                "tools",
            )


def _full_name(function: Json) -> str:
    """Return the name that the model sees, because chat templates know no namespaces."""
    namespace = function.get("namespace")
    name = str(function["name"])
    return f"{str(namespace).removesuffix('__')}__{name}" if namespace else name


def _tool_choice(choice: Any) -> Any:
    """Return a tool choice in the form of Chat Completions."""
    match choice:
        case {"type": "function", "name": str()}:
            return _named_function(choice)
        case {"type": "allowed_tools", "mode": mode, "tools": list(tools)}:
            named = [_named_function(t) for t in tools if isinstance(t, dict) and "name" in t]
            return {"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": named}}
    return choice


def _named_function(reference: Json) -> Json:
    return {"type": "function", "function": {"name": _full_name(reference)}}


def _message(item: Any, name: str) -> Json:
    match item:
        case {"role": str(role), "content": content} if item.get("type") in (None, "message"):
            return {"role": role, "content": _content(content, name)}
        case {"type": "function_call", "call_id": str(call), "name": str(), "arguments": str(text)}:
            calls = [tool_call(call, _full_name(item), text)]
            return {"role": "assistant", "content": [], "tool_calls": calls}
        case {"type": "function_call_output", "call_id": str(call), "output": output}:
            return {"role": "tool", "tool_call_id": call, "content": _content(output, name)}
        case {"type": "reasoning"}:
            parts = _content(item.get("content") or item.get("summary") or [], name)
            thought = "\n".join(part["text"] for part in parts if "text" in part)
            return {"role": "assistant", "content": [], "reasoning_content": thought}
        case {"type": "item_reference"}:
            raise invalid(f"`{name}` refers to a stored item. {NOTHING_STORED}", "input")
    raise invalid(
        f"`{name}` is {quoted_value(item)}, which is not supported. Send a message with `role` "
        "and `content`, a complete `function_call` or `function_call_output`, or `reasoning`.",
        "input",
    )


def _content(content: object, name: str) -> list[Json]:
    parts = content if isinstance(content, list) else [{"type": "text", "text": content}]
    return [_part(part, name) for part in parts]


def _part(part: object, name: str) -> Json:
    match part:
        case {"text": str(text)} | {"type": "refusal", "refusal": str(text)}:
            return {"type": "text", "text": text}
        case {"type": "input_image", "image_url": str(url)}:
            return {"type": "image_url", "image_url": {"url": url}}
    raise invalid(
        f"`{name}` has the content {quoted_value(part)}, which is not supported. Send a text, or "
        "an `input_image` with a data URL as its `image_url`.",
        "input",
    )


def _append(messages: list[Json], message: Json, is_cut_off: bool) -> None:
    """Add a message. The reasoning, the text and the calls of one response make up one message."""
    last: Json = messages[-1] if messages else {"role": ""}
    has_answer = last.get("content") or last.get("tool_calls")
    starts_response = "reasoning_content" in message and has_answer
    if not last["role"] == message["role"] == "assistant" or starts_response:
        messages.append(message)
        return
    match last["content"], message["content"]:
        case [*earlier, {"text": start}], [{"text": rest}, *later] if is_cut_off:
            last["content"] = earlier
            message["content"] = [{"type": "text", "text": start + rest}, *later]
    extend_message(last, message)
