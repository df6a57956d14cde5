"""Checks the options of a chat template, such as `enable_thinking`, and binds them to a tokenizer.

Options become defaults at the head of the template. Everything that holds the tokenizer then
renders the same prompts, also after an export, and a caller can still pass other values. The option
`SYSTEM_PROMPT` also adds a line that puts it into the conversation, so every template takes it.
"""

from __future__ import annotations

import copy
import difflib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from coterie.config.chat_options import SYSTEM_PROMPT, OptionValue
from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    PLAIN_RESPONSE,
    PLAIN_TEMPLATE,
    QUESTION,
    REASONED_RESPONSE,
    ChatTemplate,
)
from coterie.llm.chat.tool_calls import PROBE_CALL, PROBE_TOOL
from coterie.machine.dependencies.signatures import signature_of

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
_BOUND_SYSTEM = re.compile(rf'\{{%- set ({SYSTEM_PROMPT}) = \1 if \1 is defined else (".*") %\}}\n')
_GLOBALS = ("messages", "strftime_now", "raise_exception", "namespace", "range", "dict")


def bind_options(tokenizer: Any, options: Options) -> None:
    """Make options the defaults of a tokenizer's chat template. They override earlier ones."""
    head = "".join(
        f"{{%- set {name} = {name} if {name} is defined else {_literal(value)} %}}\n"
        for name, value in options.items()
    )
    if SYSTEM_PROMPT in options and bound_system_prompt(tokenizer) is None:
        line = ChatTemplate(tokenizer).system_line()
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
        _rewrite(tokenizer, lambda source: (own := _head(source)) + line + source[len(own) :])
    _rewrite(tokenizer, lambda source: head + source)


def bound_system_prompt(tokenizer: Any) -> str | None:
    """Return the system prompt that `bind_options` has given to a tokenizer, or None."""
    found = _BOUND_SYSTEM.search(_own_head(tokenizer))
    return json.loads(found[2]) if found else None


def _rewrite(tokenizer: Any, change: Callable[[str], str]) -> None:
    if isinstance(template := tokenizer.chat_template, dict):
        tokenizer.chat_template = {name: change(each) for name, each in template.items()}
    elif template:
        tokenizer.chat_template = change(template)


def _head(source: str) -> str:
    return found[0] if (found := _HEAD.match(source)) else ""


def _own_head(tokenizer: Any) -> str:
    own = tokenizer.chat_template or ""
    return _head(own if isinstance(own, str) else next(iter(own.values())))


def with_other_template(tokenizer: Any, source: str) -> Any:
    """Return a copy of a tokenizer that has another chat template, and the same bound options."""
    other = copy.copy(tokenizer)
    other.chat_template = source
    line = "" if bound_system_prompt(tokenizer) is None else ChatTemplate(other).system_line()
    other.chat_template = _own_head(tokenizer) + line + source
    return other


def check_options(tokenizer: Any, options: Options) -> None:
    """Raise JobError if the chat template refuses an option, or if the option has no effect."""
    if SYSTEM_PROMPT in options:
        _check_system_prompt(tokenizer, options[SYSTEM_PROMPT])
    if not (options := {name: each for name, each in options.items() if name != SYSTEM_PROMPT}):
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


def _check_system_prompt(tokenizer: Any, value: OptionValue) -> None:
    if not isinstance(value, str):
        raise JobError(f"The system prompt is {value!r:.40}, but must be a text. Put it in quotes.")
    probed = ChatTemplate(tokenizer, {SYSTEM_PROMPT: _OTHER_TEXT}).probe(*_PROBES[0])
    if value and _OTHER_TEXT not in probed:
        raise JobError(
            "The model's chat template has no place for a system prompt. Remove the option, and "
            "put its text into the user's messages."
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
    taken = {*signature_of(tokenizer.apply_chat_template).parameters, *_GLOBALS, SYSTEM_PROMPT}
    return sorted(_lexemes(tokenizer, "name") - taken - tokenizer.special_tokens_map.keys())


def _lexemes(tokenizer: Any, kind: str) -> set[str]:
    from jinja2 import Environment, TemplateError

    template = tokenizer.chat_template or ""
    source = "".join(template.values()) if isinstance(template, dict) else template
    try:
        return {text.strip("'\"") for _, each, text in Environment().lex(source) if each == kind}
    except TemplateError:  # Rendering reports the error.
        return set()
