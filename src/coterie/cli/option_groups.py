"""Lets commands share options that are declared as the fields of a dataclass."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import wraps
from typing import Annotated, Any, get_origin, get_type_hints

from coterie.machine.dependencies.signatures import signature_of

Command = Callable[..., None]

# Commands accept both spellings of these options, and their help shows the first.
SYSTEM_PROMPT_FLAGS = ("--system-prompt", "--system")
MAX_NEW_TOKENS_FLAGS = ("--max-new-tokens", "--max-tokens")
MAX_LENGTH_FLAGS = ("--max-length", "--tokens")
SYNONYMS = (SYSTEM_PROMPT_FLAGS, MAX_NEW_TOKENS_FLAGS, MAX_LENGTH_FLAGS)


def expand_options(options_class: type[Any]) -> Callable[[Command], Command]:
    """Replace a command's parameter of this dataclass type with the options that it declares.

    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True)
    ... class Speed:
    ...     speed: Annotated[int, "an option"] = 1
    >>> @expand_options(Speed)
    ... def run(path: str, options: Speed) -> None:
    ...     print(path, options.speed)
    >>> run(path="far", speed=3)
    far 3
    """
    option_types = _option_types(options_class)

    def decorate(command: Command) -> Command:
        hints = get_type_hints(command, include_extras=True)
        group_name = next(name for name, hint in hints.items() if hint is options_class)

        @wraps(command)
        def run(**given: Any) -> None:
            group = options_class(**{name: given.pop(name) for name in option_types})
            command(**{group_name: group}, **given)

        parameters: list[inspect.Parameter] = []
        for parameter in signature_of(command).parameters.values():
            if parameter.name == group_name:
                parameters += _option_parameters(options_class, option_types)
            else:
                parameters.append(
                    parameter.replace(kind=parameter.KEYWORD_ONLY, annotation=hints[parameter.name])
                )
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {p.name: p.annotation for p in parameters}
        return run

    return decorate


def options_from[Options](options_class: type[Options], given: Mapping[str, Any]) -> Options:
    """Collect a group of options from all the parsed parameters of a command."""
    return options_class(**{name: given[name] for name in _option_types(options_class)})


def _option_types(options_class: type[Any]) -> dict[str, Any]:
    """Return the fields that declare an option. Any other field keeps its default."""
    hints = get_type_hints(options_class, include_extras=True)
    return {name: hint for name, hint in hints.items() if get_origin(hint) is Annotated}


def _option_parameters(
    options_class: type[Any], option_types: dict[str, Any]
) -> list[inspect.Parameter]:
    return [
        inspect.Parameter(
            each.name,
            inspect.Parameter.KEYWORD_ONLY,
            default=each.default,
            annotation=option_types[each.name],
        )
        for each in fields(options_class)
        if each.name in option_types
    ]
