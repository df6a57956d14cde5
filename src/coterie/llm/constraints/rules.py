"""What a client requires of a response."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.llm.generation.request import InvalidRequest


class Unenforceable(ValueError):
    """A schema cannot be enforced. The message gives the reason and a remedy."""


@dataclass(frozen=True)
class OutputRules:
    """A response format, tools and a tool choice. For `tool_choice: none`, pass no tools."""

    schema: Mapping[str, Any] | None = None  # of the text; JSON mode is {"type": "object"}
    tools: Sequence[Mapping[str, Any]] = ()  # in the form of Chat Completions
    requires_call: bool = False
    tool_name: str | None = None  # the tool that must be called, exactly once
    parallel_calls: bool = True

    def __post_init__(self) -> None:
        if self.must_call and not self.functions:
            missing = f"no tool named {self.tool_name!r}" if self.tool_name else "no tools"
            raise InvalidRequest(
                f"`tool_choice` requires a call, but the request has {missing}. Add the tool to "
                "`tools`, or remove `tool_choice`.",
                "tool_choice",
            )

    @property
    def functions(self) -> list[Mapping[str, Any]]:
        """The functions that the model may call."""
        functions = (tool["function"] for tool in self.tools)
        return [each for each in functions if self.tool_name in (None, each["name"])]

    @property
    def must_call(self) -> bool:
        return self.requires_call or self.tool_name is not None

    @property
    def allows_several_calls(self) -> bool:
        return self.parallel_calls and self.tool_name is None

    @property
    def is_free(self) -> bool:
        """Whether the model may write anything."""
        has_strict_tool = any(each.get("strict") for each in self.functions)
        return self.schema is None and not self.must_call and not has_strict_tool
