"""Checks the options of a chat template, such as `enable_thinking`, and binds them to a tokenizer.

Options become defaults at the head of the template. Everything that holds the tokenizer then
renders the same prompts, also after an export, and a caller can still pass other values.
"""

from __future__ import annotations

import copy
import difflib
import inspect
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from coterie.config.chat_options import OptionValue
from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    PLAIN_RESPONSE,
    QUESTION,
    REASONED_RESPONSE,
    ChatTemplate,
)
from coterie.llm.chat.tool_calls import PROBE_CALL, PROBE_TOOL

Options = Mapping[str, OptionValue]

_OTHER_TEXT = "CoterieOption"
_SYSTEM = {"role": "system", "content": "Be brief."}
_CALL = {**REASONED_RESPONSE, "content": "", "tool_calls": [PROBE_CALL]}
_RESULT = {"role": "tool", "content": "Done.", "tool_call_id": PROBE_CALL["id"]}
_PICTURE = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "What is it?"}]}
# Each probe has messages and tools, and says whether it is a prompt.
_PROBES: tuple[tuple[Any, Any, bool], ...] = (
    ([QUESTION], None, True),
    ([QUESTION, PLAIN_RESPONSE], None, False),
    ([QUESTION, REASONED_RESPONSE], None, False),
    ([_SYSTEM, QUESTION, REASONED_RESPONSE, QUESTION], None, True),
    ([QUESTION, _CALL, _RESULT, REASONED_RESPONSE, QUESTION], [PROBE_TOOL], True),
    ([_PICTURE, PLAIN_RESPONSE, QUESTION], None, True),
)
_HEAD = re.compile(r"(\{%- set (\w+) = \2 if \2 is defined else .* %\}\n)+")
_GLOBALS = ("messages", "strftime_now", "raise_exception", "namespace", "range", "dict")


def bind_options(tokenizer: Any, options: Options) -> None:
    """Make options the defaults of a tokenizer's chat template. They override earlier ones."""
    head = "".join(
        f"{{%- set {name} = {name} if {name} is defined else {_literal(value)} %}}\n"
        for name, value in options.items()
    )
    if isinstance(template := tokenizer.chat_template, dict):
        tokenizer.chat_template = {name: head + each for name, each in template.items()}
    elif template:
        tokenizer.chat_template = head + template


def with_other_template(tokenizer: Any, source: str) -> Any:
    """Return a copy of a tokenizer that has another chat template, and the same bound options."""
    own = tokenizer.chat_template or ""
    head = _HEAD.match(own if isinstance(own, str) else next(iter(own.values())))
    other = copy.copy(tokenizer)
    other.chat_template = (head[0] if head else "") + source
    return other


def check_options(tokenizer: Any, options: Options) -> None:
    """Raise JobError if the chat template refuses an option, or if the option has no effect."""
    if not options:
        return
    template = ChatTemplate(tokenizer)
    names = _names(tokenizer)
    for name in options:
        if name not in names:
            close = difflib.get_close_matches(name, names, n=1, cutoff=0.7)
            known = [each for each in close if _has_effect(template, each, True)]
            remedy = f"Did you mean `{known[0]}`?" if known else "Remove the option."
            raise JobError(f"The model's chat template has no option `{name}`. {remedy}")
    for name, value in options.items():
        if _render(template)[0] and not _render(template.with_variables({name: value}))[0]:
            raise JobError(
                f"The model's chat template refuses the option {describe({name: value})}"
                f"{_refusal(template.with_variables({name: value}))}. Correct its value."
            )
        if not _has_effect(template.with_variables(options), name, value):
            is_switch = not isinstance(value, bool) and _has_effect(template, name, True)
            raise JobError(
                f"The option {describe({name: value})} has no effect on the model's chat template. "
                + ("Set it to true or false." if is_switch else "Correct it, or remove it.")
            )


def switches(template: ChatTemplate) -> Iterator[dict[str, OptionValue]]:
    """Yield each setting of one option to true or false that changes the prompt."""
    prompt = template.probe(*_PROBES[0])
    for name in _names(template.tokenizer):
        for value in () if name in template.variables else (False, True):
            if template.with_variables({name: value}).probe(*_PROBES[0]) not in ("", prompt):
                yield {name: value}


def describe(options: Options) -> str:
    """Write options as on the command line.

    >>> describe({"enable_thinking": False, "reasoning_effort": "low"})
    'enable_thinking=false and reasoning_effort=low'
    """
    texts = {n: v if isinstance(v, str) else json.dumps(v) for n, v in options.items()}
    return " and ".join(f"{name}={text:.60}" for name, text in texts.items())


def _literal(value: OptionValue) -> str:
    return json.dumps(value, ensure_ascii=False)  # Jinja reads these values as JSON writes them.


def _has_effect(template: ChatTemplate, name: str, value: OptionValue) -> bool:
    """Compare with other values of the same type, because `value` may be the template's default."""
    others: list[OptionValue]
    if isinstance(value, bool):
        others = [not value]
    elif isinstance(value, str):  # A template may treat every unknown text as its default.
        texts = _lexemes(template.tokenizer, "string")
        others = [_OTHER_TEXT, *(texts if value in texts else ())]
    else:
        others = [[*value, _OTHER_TEXT], []] if isinstance(value, list) else [value + 1, 0]
    rendered = _render(template.with_variables({name: value}))
    return any(_render(template.with_variables({name: other})) != rendered for other in others)


def _render(template: ChatTemplate) -> list[str]:
    return [template.probe(*probe) for probe in _PROBES]


def _refusal(template: ChatTemplate) -> str:
    try:
        template.text(*_PROBES[0])
    except JobError as error:
        return f" ({str(error).partition('(')[2].rpartition(')')[0]})"
    return ""


def _names(tokenizer: Any) -> list[str]:
    """Return the names in the template that a caller can set. Only rendering tells what they do."""
    taken = {*inspect.signature(tokenizer.apply_chat_template).parameters, *_GLOBALS}
    return sorted(_lexemes(tokenizer, "name") - taken - tokenizer.special_tokens_map.keys())


def _lexemes(tokenizer: Any, kind: str) -> set[str]:
    from jinja2 import Environment, TemplateError

    template = tokenizer.chat_template or ""
    source = "".join(template.values()) if isinstance(template, dict) else template
    try:
        return {text.strip("'\"") for _, each, text in Environment().lex(source) if each == kind}
    except TemplateError:  # Rendering reports the error.
        return set()
