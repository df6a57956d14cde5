"""The request into which Chat Completions, Responses and Messages are translated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.config.validation import quoted_value
from coterie.llm.chat.history import warn_once
from coterie.llm.constraints.rules import OutputRules
from coterie.serving.http.parameters import Json, unsupported

JSON_OBJECT = {"type": "object"}  # the schema of JSON mode


@dataclass(frozen=True)
class Decoding:
    """How many responses are generated for a prompt, how they are sampled, and where they end."""

    sampling: Mapping[str, Any] = field(default_factory=dict)  # the fields of `Sampling`
    max_tokens: int | None = None
    stop: Sequence[str] = ()
    ignore_eos: bool = False
    logprobs: int | None = None
    num_choices: int = 1


@dataclass(frozen=True)
class Chat:
    """A conversation in the form of Chat Completions, and what is required of the response."""

    messages: Sequence[Json]
    rules: OutputRules
    decoding: Decoding
    effort: str | None = None  # of reasoning
    template_options: Mapping[str, Any] | None = None
    separates_reasoning: bool = True
    # Whether a final response is continued. By default it is, unless the rules need a new one.
    continues: bool | None = None


def output_rules(
    tools: Sequence[Json], choice: Any, parallel_calls: bool, schema: Json | None
) -> OutputRules:
    """Return the rules for tools and a tool choice in the form of Chat Completions."""
    match choice:
        case "none":
            return OutputRules(schema)
        case "auto" | "required":
            return OutputRules(schema, tools, choice == "required", None, parallel_calls)
        case {"type": "function", "function": {"name": str(name)}}:
            return OutputRules(schema, tools, True, name, parallel_calls)
        case {"type": "allowed_tools", "allowed_tools": {"mode": str(mode), "tools": list(named)}}:
            allowed = [tool for tool in tools if any(_is_same_tool(tool, each) for each in named)]
            return output_rules(allowed, mode, parallel_calls, schema)
    remedy = 'Use "auto", "none" or "required", or name a function.'
    raise unsupported("tool_choice", choice, remedy)


def _is_same_tool(tool: Json, reference: object) -> bool:
    match reference:
        case {"function": {"name": name}}:
            return bool(name == tool["function"]["name"])
    return False


def function_tool(name: str, description: Any, schema: Any, is_strict: Any) -> Json:
    """Return a tool in the form of Chat Completions."""
    function = {
        "name": name,
        "description": description or "",
        "parameters": schema or {**JSON_OBJECT, "properties": {}},
    }
    return {"type": "function", "function": function | ({"strict": True} if is_strict else {})}


def tool_call(call_id: str, name: str, arguments: str | Json) -> Json:
    """Return an assistant's call in the form of Chat Completions."""
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def extend_message(message: Json, addition: Json) -> None:
    """Append the content parts, the calls and the reasoning of another message."""
    for key in addition.keys() - {"role"}:
        message[key] = message[key] + addition[key] if key in message else addition[key]


def leave_out_tool(kind: str) -> None:
    """Report a tool that only the API's provider could run. Agents offer some by default."""
    warn_once(
        f"Tools of the type {quoted_value(kind)} are not supported, so the model is not offered "
        "them. Give the client a function for that purpose."
    )
