"""Translates a request of the Messages API."""

# Pydantic copies mutable defaults.
# ruff: noqa: RUF012

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, ClassVar

from pydantic import Field

from coterie.config.validation import quoted_value
from coterie.llm.constraints.rules import OutputRules
from coterie.serving.http.generation.chat import (
    Chat,
    Decoding,
    extend_message,
    function_tool,
    leave_out_tool,
    output_rules,
    tool_call,
)
from coterie.serving.http.parameters import (
    Count,
    Json,
    SamplingParameters,
    StopStrings,
    check_fields,
    invalid,
    unsupported,
)

TOOL_CHOICES = {"auto": "auto", "none": "none", "any": "required"}
# Open models know levels of effort instead of budgets. Each level is for budgets below its number.
BUDGET_TOKENS = {"low": 4096, "medium": 16384}


class CountParameters(SamplingParameters):
    """The body of a request for the length of a conversation."""

    HARMLESS = ("metadata", "service_tier", "cache_control", "inference_geo", "speed")
    # Claude Code sends this value, which edits nothing.
    NEUTRAL: ClassVar = {
        "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]}
    }
    REMEDIES: ClassVar = {
        "output_format": "Send it as `output_config.format`.",
        "thread": "This server stores no conversations. Send the whole one as `messages`.",
    }
    OWN_NAMES: ClassVar = {
        "prompt": "messages",
        "stop": "stop_sequences",
        "response_format": "output_config.format",
        "reasoning_effort": "thinking",
    }

    messages: Annotated[list[Json], Field(min_length=1)]
    system: Any = ""
    tools: list[Json] = []
    tool_choice: Json = {"type": "auto"}
    thinking: Json | None = None
    output_config: Json = {}
    chat_template_kwargs: Json | None = None

    @property
    def shows_thinking(self) -> bool:
        """Whether the client expects thoughts. Others read the answer from the first block."""
        thinking = self.thinking or {"type": "disabled"}
        return thinking.get("type") != "disabled" and thinking.get("display") != "omitted"

    def chat(self) -> Chat:
        """Translate the request, or raise `Refusal`."""
        check_fields(self.output_config, ("effort", "format"), "output_config")
        messages = [*_messages({"role": "system", "content": self.system}, "system")]
        messages = messages if self.system else []
        for index, message in enumerate(self.messages):
            for each in _messages(message, f"messages[{index}]"):
                _append(messages, each)
        rules = self._rules()
        options = self.chat_template_kwargs
        return Chat(messages, rules, self.decoding(), self._effort(), options, continues=True)

    def decoding(self) -> Decoding:
        return Decoding()

    def _rules(self) -> OutputRules:
        match given := self.output_config.get("format"):
            case None:
                schema = None
            case {"type": "json_schema", "schema": dict(found)}:
                schema = found
            case _:
                remedy = 'Send {"type": "json_schema", "schema": ...}.'
                raise unsupported("output_config.format", given, remedy)
        tools = [each for n, tool in enumerate(self.tools) for each in _functions(tool, n)]
        is_parallel = not self.tool_choice.get("disable_parallel_tool_use")
        return output_rules(tools, _tool_choice(self.tool_choice), is_parallel, schema)

    def _effort(self) -> str | None:
        """Return the level of effort. `budget_tokens` only chooses a level, and is not a limit."""
        if not isinstance(effort := self.output_config.get("effort"), str | None):
            raise unsupported("output_config.effort", effort, 'Use a level such as "low".')
        match self.thinking:
            case None:  # The API does not think unless it is asked to.
                return effort or (None if self.chat_template_kwargs else "none")
            case {"type": "disabled"}:
                return "none"
            case {"type": "adaptive"}:
                return effort or "medium"
            case {"type": "enabled", "budget_tokens": int(budget)}:
                levels = (level for level, limit in BUDGET_TOKENS.items() if budget < limit)
                return effort or next(levels, "high")
        remedy = 'Use the type "adaptive", "disabled", or "enabled" with `budget_tokens`.'
        raise unsupported("thinking", self.thinking, remedy)


class MessagesParameters(CountParameters):
    """The body of a request for a message."""

    max_tokens: Count
    stop_sequences: StopStrings = []

    def decoding(self) -> Decoding:
        return Decoding(self.sampling_fields(), self.max_tokens, self.stop_sequences)


def _functions(tool: Json, index: int) -> Iterator[Json]:
    match tool:
        case {"type": str(kind)} if kind != "custom":
            leave_out_tool(kind)
        case {"name": str(name), "input_schema": dict(schema)}:
            examples = {"examples": found} if (found := tool.get("input_examples")) else {}
            yield function_tool(
                name, tool.get("description"), schema | examples, tool.get("strict")
            )
        case _:
            raise invalid(f"`tools[{index}]` needs `name` and `input_schema`. Add them.", "tools")


def _tool_choice(choice: Json) -> Any:
    """Return a tool choice in the form of Chat Completions."""
    match choice:
        case {"type": "tool", "name": str(name)}:
            return {"type": "function", "function": {"name": name}}
        case {"type": str(kind)} if kind in TOOL_CHOICES:
            return TOOL_CHOICES[kind]
    remedy = 'Use the type "auto", "any", "none", or "tool" with a name.'
    raise unsupported("tool_choice", choice, remedy)


def _messages(message: Json, name: str) -> Iterator[Json]:
    """Yield a message in the form of Chat Completions for each block."""
    if (role := message.get("role")) not in ("user", "assistant", "system"):
        raise invalid(
            f"`{name}` has the role {quoted_value(role)}. Use user or assistant.", "messages"
        )
    empty: Json = {"role": role, "content": []}
    for block in _blocks(message.get("content")) or _blocks(""):
        match role, block:
            case "assistant", {"type": "thinking", "thinking": str(text)}:
                yield empty | {"reasoning_content": text}
            case "assistant", {"type": "redacted_thinking"}:  # Only Anthropic can read it.
                yield dict(empty)
            case "assistant", {"type": "tool_use", "id": str(call), "name": str(), "input": dict()}:
                yield empty | {"tool_calls": [tool_call(call, block["name"], block["input"])]}
            case "user", {"type": "tool_result", "tool_use_id": str(call)}:
                error = _blocks("The tool failed.") if block.get("is_error") else []
                parts = [_part(b, name) for b in (*error, *_blocks(block.get("content") or ""))]
                yield {"role": "tool", "tool_call_id": call, "content": parts}
            case _:
                yield empty | {"content": [_part(block, name)]}


def _blocks(content: object) -> list[Any]:
    return content if isinstance(content, list) else [{"type": "text", "text": content}]


def _part(block: object, name: str) -> Json:
    match block:
        case {"type": "text", "text": str(text)}:
            return {"type": "text", "text": text}
        case {"type": "image", "source": {"type": "base64", "data": str(data)}}:
            return {"type": "image_url", "image_url": {"url": f"data:image/*;base64,{data}"}}
        case {"type": "image", "source": {"type": "url", "url": str(url)}}:
            return {"type": "image_url", "image_url": {"url": url}}
    raise invalid(
        f"`{name}` has the content {quoted_value(block)}, which is not supported. Send texts, "
        "images in base64, or complete blocks for thinking, tool use and tool results.",
        name.partition("[")[0],
    )


def _append(messages: list[Json], message: Json) -> None:
    """Add a message. The API joins consecutive messages of one role into a turn."""
    if not messages or messages[-1]["role"] != message["role"] or message["role"] == "tool":
        messages.append(message)
    else:
        extend_message(messages[-1], message)
