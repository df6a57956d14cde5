"""What a served model's chat template says about its responses. Each fact is found only once."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any

from coterie.config.chat_options import Vision
from coterie.llm.chat.chat_prompt import Prompt, chat_request, write_prompt
from coterie.llm.chat.chat_template import (
    QUESTION,
    REASONED_RESPONSE,
    REASONING_FIELDS,
    ChatTemplate,
    Message,
    Tools,
    check_messages,
)
from coterie.llm.chat.history import checked_history, render_history
from coterie.llm.chat.markers import Markers
from coterie.llm.chat.repairs import History
from coterie.llm.chat.template_options import bound_system_prompt
from coterie.llm.chat.tool_calls import PROBE_CALL, PROBE_TOOL
from coterie.llm.generation.request import Request
from coterie.llm.responses.calls_in_text import (
    assumed_format,
    names_calls_by_id,
    with_calls_in_text,
    with_names_in_ids,
)
from coterie.llm.responses.cursor import pieces
from coterie.llm.responses.find_markup import find_markup, find_sections, lists_tools
from coterie.llm.responses.markup import NAME, CallFormat, Markup
from coterie.llm.responses.prefill import prefilled
from coterie.llm.responses.request_options import (
    ReasoningControls,
    check_request_options,
    find_controls,
    split_settings,
)
from coterie.llm.training_data.chat_responses import reasoning_of

Options = Mapping[str, Any] | None

MAX_CACHED_OPTIONS = 32
NUM_LAST_TOKENS = 48  # enough for the markers that end a prompt, even with one token per byte


class ChatFormat:
    """The markup of a model's responses, and the options that a request can set."""

    def __init__(self, tokenizer: Any, end_tokens: Collection[int]) -> None:
        self._tokenizer = tokenizer
        self._end_tokens = end_tokens
        self._template = ChatTemplate(tokenizer)
        # These take options as JSON.
        self._sections = lru_cache(MAX_CACHED_OPTIONS)(
            lambda text: find_sections(self._template.with_variables(json.loads(text)))
        )
        self._check = lru_cache(MAX_CACHED_OPTIONS)(
            lambda text: check_request_options(tokenizer, json.loads(text))
        )

    @cached_property
    def calls(self) -> CallFormat | None:
        """The format of tool calls, or None if the template has none that can be parsed."""
        return find_markup(self._template, self._end_tokens).calls or self._calls_in_text

    @cached_property
    def _calls_in_text(self) -> CallFormat | None:
        return assumed_format(self._template) if self._lists_tools else None

    @cached_property
    def special_tokens(self) -> dict[int, str]:
        """The tokens that are left out of generated text."""
        added = self._tokenizer.added_tokens_decoder
        return {number: token.content for number, token in added.items() if token.special}

    @cached_property
    def hides_thought_markers(self) -> bool:
        """Whether the text of a response would not show where its reasoning ends."""
        thought = self._sections("{}").thought
        return thought is not None and pieces(thought.closing)[0] in self.special_tokens.values()

    def markup(self, request: Request, options: Options = None) -> Markup:
        """Return the markup of the response to a request that was made with these options."""
        sections = replace(self._sections(json.dumps(dict(options or {}))), calls=self.calls)
        if request.prefill in ("answer", "space"):
            calls = None if sections.answer_opening else self.calls  # The final section has none.
            return replace(sections, calls=calls, thought_state="closed", is_prefilled=True)
        if request.prefill:
            return replace(sections, thought_state="open", is_prefilled=True)
        end = self._tokenizer.decode(
            list(request.prompt[-NUM_LAST_TOKENS:]), clean_up_tokenization_spaces=False
        )
        return sections.after(end)

    def options(self, effort: str | None, kwargs: Options) -> dict[str, Any]:
        """Return the template's options for a request, or raise `InvalidRequest`."""
        effort, thinks, others = split_settings(effort, kwargs)
        self._check(json.dumps(others))
        if effort is None and thinks is None:
            return others
        return self._controls.options(effort, thinks) | others

    def request(
        self,
        messages: object,
        tools: Tools,
        vision: Vision | None = None,
        folder: Path | None = None,
        options: Options = None,
        continues: bool = False,
    ) -> Request:
        """Return the request for a conversation, which is fitted to the template if necessary.

        With `continues`, the model continues a final response that has no calls.
        """
        checked = checked_history(messages)
        last = checked[-1]
        continues = continues and last["role"] == "assistant" and "tool_calls" not in last
        if continues:  # A token limit may have cut a character, which the model then writes again.
            checked[-1] = last = {**last, "content": last["content"].rstrip("\ufffd")}
        if continues and not (last["content"].strip() or reasoning_of(last)):
            checked = checked[:-1] or checked
            continues = False
        sections = self._sections(json.dumps(dict(options or {}))) if continues else None
        write = partial(_write_fitted, sections)
        fitted, tools = self.conversation(checked, tools)
        return chat_request(self._tokenizer, vision, fitted, tools, folder, options, write)

    def conversation(self, messages: object, tools: Tools) -> tuple[list[Message], Tools]:
        """Return checked messages and tools, in a form of which the template shows everything."""
        checked = [*map(self._with_reasoning, check_messages(messages))]
        if any("tool_calls" in each for each in checked):
            if calls := self._calls_in_text:
                checked = [with_calls_in_text(each, calls) for each in checked]
            elif self._names_calls_by_id:
                checked = with_names_in_ids(checked)
        if not tools or self._lists_tools or self.calls is None:
            return checked, tools
        # DeepSeek's templates write calls, but leave it to the system message to list the tools.
        escaped = Markers.of(self._tokenizer).escaped_values(tools)
        first = checked[0]
        text = _describe_tools(escaped, self.calls)
        if first["role"] == "system":
            return [{**first, "content": f"{first['content']}\n\n{text}"}, *checked[1:]], None
        text = "\n\n".join(filter(None, [bound_system_prompt(self._tokenizer), text]))
        return [{"role": "system", "content": text}, *checked], None

    def _with_reasoning(self, message: Message) -> Message:
        """Put a response's reasoning into every field in which a template may look for it."""
        if message["role"] != "assistant" or not (reasoning := reasoning_of(message)):
            return message
        if message["content"] and "tool_calls" in message and self._has_one_text_before_calls:
            reasoning = f"{reasoning}\n\n{message['content']}"
            message = {**message, "content": ""}
        return {**message, **dict.fromkeys(REASONING_FIELDS, reasoning)}

    @cached_property
    def _has_one_text_before_calls(self) -> bool:
        both = {**REASONED_RESPONSE, "tool_calls": [PROBE_CALL]}
        return not self._template.probe([QUESTION, both], [PROBE_TOOL])

    @cached_property
    def _names_calls_by_id(self) -> bool:
        return names_calls_by_id(self._template)

    @cached_property
    def _lists_tools(self) -> bool:
        return lists_tools(self._template)

    @cached_property
    def _controls(self) -> ReasoningControls:
        return find_controls(self._template, self._sections("{}"))


def _write_fitted(
    continued: Markup | None, template: ChatTemplate, messages: Sequence[Message], tools: Tools
) -> Prompt:
    def write(history: History) -> Prompt:
        if continued is None:
            return write_prompt(template, *history)
        return prefilled(template, continued, *Markers.of(template.tokenizer).escaped(*history))

    return render_history(template, History([*messages], tools), write)


def _describe_tools(tools: Sequence[Mapping[str, Any]], calls: CallFormat) -> str:
    listed = "\n".join(json.dumps(tool.get("function", tool), ensure_ascii=False) for tool in tools)
    middle = calls.middle.replace(NAME, "NAME")
    example = f'{calls.opening}NAME{middle}{{"KEY": "VALUE"}}{calls.closing}'
    return f"You can call these tools:\n{listed}\n\nWrite a call in this form:\n{example.strip()}"
