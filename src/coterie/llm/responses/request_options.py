"""Turns a request's reasoning effort and template arguments into options of the chat template."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pydantic import TypeAdapter, ValidationError

from coterie.config.chat_options import OptionValue, TemplateOptions
from coterie.errors import JobError
from coterie.llm.chat.chat_template import QUESTION, ChatTemplate
from coterie.llm.chat.template_options import check_options, switches
from coterie.llm.generation.request import InvalidRequest
from coterie.llm.responses.markup import Markup

EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
EFFORT = "reasoning_effort"
KWARGS = "chat_template_kwargs"
EFFORT_NAMES = (EFFORT, "reasoning_strength")
SWITCHES = ("enable_thinking", "thinking")  # Clients send these to any model.
MAX_OPTIONS_BYTES = 4096
_UNKNOWN_EFFORT = "coterie"
_OPTIONS: TypeAdapter[dict[str, Any]] = TypeAdapter(TemplateOptions)


@dataclass(frozen=True)
class ReasoningControls:
    """How a template lets a request control reasoning."""

    efforts: tuple[str, ...] = ()
    switch: str = ""
    on: bool = True  # the value of the switch with which the model reasons
    effort_name: str = EFFORT

    def options(self, effort: str | None, thinks: bool | None = None) -> dict[str, OptionValue]:
        """Return the options that come closest to an effort. `thinks` overrides it.

        >>> ReasoningControls(("none", "high")).options("low")
        {'reasoning_effort': 'high'}
        >>> ReasoningControls((), "enable_thinking").options("none")
        {'enable_thinking': False}
        """
        if thinks is False:
            effort = "none"
        elif thinks and effort in (None, "none"):
            effort = None if self.switch else "medium"
        elif effort is None:
            return {}
        options: dict[str, OptionValue] = {}
        if self.switch:
            options[self.switch] = self.on == (effort != "none")
        if effort is None or (effort == "none" and self.switch and effort not in self.efforts):
            return options
        wanted = EFFORTS.index(effort)
        levels = [each for each in reversed(self.efforts) if each != "none" or not wanted]
        if levels:
            options[self.effort_name] = min(
                levels, key=lambda each: abs(EFFORTS.index(each) - wanted)
            )
        return options


def find_controls(template: ChatTemplate, markup: Markup) -> ReasoningControls:
    """Find the efforts that a template distinguishes, and its switch for reasoning."""

    def prompt(options: Mapping[str, OptionValue]) -> str:
        return template.with_variables(options).probe([QUESTION], None, True)

    switch = next((n for n in SWITCHES if prompt({n: True}) != prompt({n: False})), "")
    on = True
    state = markup.after(prompt({})).thought_state
    for setting in () if switch else switches(template):
        if (changed := markup.after(prompt(setting)).thought_state) != state:
            [(switch, value)] = setting.items()
            on = value == (changed == "open" or state == "closed")
            break
    thinking = {switch: on} if switch else {}
    for name in EFFORT_NAMES:
        prompts = {effort: prompt({**thinking, name: effort}) for effort in EFFORTS}
        if len({*prompts.values()} - {""}) > 1:
            unknown = prompt({**thinking, name: _UNKNOWN_EFFORT})
            return ReasoningControls(_known_efforts(prompts, unknown), switch, on, name)
    return ReasoningControls((), switch, on)


def _known_efforts(prompts: Mapping[str, str], unknown: str) -> tuple[str, ...]:
    """Compare the prompt for each effort with the prompt for an unknown one."""
    if re.search(rf"\b{_UNKNOWN_EFFORT}\b", unknown.lower()):  # The template prints any text.
        return ("low", "medium", "high")
    # A template may treat an unknown effort as its default, which its prompt then names.
    efforts = [
        effort
        for effort, text in prompts.items()
        if text and (text != unknown or re.search(rf"\b{effort}\b", text.lower()))
    ]
    return tuple(efforts)


def split_settings(
    effort: str | None, kwargs: Mapping[str, Any] | None
) -> tuple[str | None, bool | None, dict[str, OptionValue]]:
    """Return a request's effort, whether it switches reasoning on, and its other options."""
    if effort is not None and effort not in EFFORTS:
        raise InvalidRequest(f"`{EFFORT}` is {effort!r:.40}. Use {', '.join(EFFORTS)}.", EFFORT)
    given = {name: value for name, value in (kwargs or {}).items() if value is not None}
    try:
        others = _OPTIONS.validate_python(given)
    except ValidationError as error:
        raise InvalidRequest(
            f"`{KWARGS}` has an invalid option {error.errors()[0]['loc'][0]!r:.40}. Give it the "
            "name of a variable, and true, false, a number, a text or a list of texts.",
            KWARGS,
        ) from None
    if len(json.dumps(others)) > MAX_OPTIONS_BYTES:
        raise InvalidRequest(
            f"`{KWARGS}` has more than {MAX_OPTIONS_BYTES} bytes. Put long texts into messages.",
            KWARGS,
        )
    if others.get(EFFORT) in EFFORTS:
        effort = others.pop(EFFORT)
    thinks = [others.pop(name) for name in SWITCHES if isinstance(others.get(name), bool)]
    return effort, thinks[0] if thinks else None, others


def check_request_options(tokenizer: Any, options: Mapping[str, OptionValue]) -> None:
    """Refuse all but the template's own variables, so that a request cannot replace anything."""
    try:
        check_options(tokenizer, options)
    except JobError as error:
        raise InvalidRequest(str(error), KWARGS) from None
