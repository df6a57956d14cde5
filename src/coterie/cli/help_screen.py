"""Prints the help of a command. Typer's own help shows Python types, and cannot order options.

`--help` shows the everyday commands and options, and `--help-all` shows all of them.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from pathlib import PurePath
from textwrap import dedent, indent
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from coterie.cli.help_sections import (
    COMMANDS_BY_SECTION,
    EVERYDAY,
    EVERYDAY_COMMANDS,
    group_options,
)
from coterie.cli.option_groups import SYNONYMS

ARGUMENTS = "Arguments"
MAX_TERM_COLUMNS = 31  # The two forms of a switch must fit on one line.
MIN_DESCRIPTION_COLUMNS = 28  # With less room, a description goes below its term.
Rows = list[tuple[str, str]]  # what users type, and its description in Markdown


class Command(TyperCommand):
    """A command with Coterie's help."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _print_help(ctx)

    def get_params(self, ctx: Any) -> list[Any]:
        return [*super().get_params(ctx), _help_all_option()]

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return ["[OPTIONS]", *(_usage(each) for each in self.params if _is_argument(each))]


class Group(TyperGroup):
    """A command with subcommands, which are listed by section."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _print_help(ctx)

    def get_params(self, ctx: Any) -> list[Any]:
        return [*super().get_params(ctx), _help_all_option()]


@functools.cache
def _help_all_option() -> Any:
    """Return the option `--help-all`. Typer's public API builds options only from signatures."""

    def show(context: typer.Context, is_wanted: bool) -> None:
        if is_wanted and not context.resilient_parsing:
            _print_help(context, shows_all=True)
            raise typer.Exit

    option = typer.Option(
        False, "--help-all", callback=show, is_eager=True, expose_value=False, help="Show all help."
    )

    def declare(help_all: bool = option) -> None: ...

    app = typer.Typer(add_completion=False)
    app.command()(declare)
    return typer.main.get_command(app).params[0]


def parameter_sections(command: str, parameters: Sequence[Any]) -> dict[str, list[Any]]:
    """Return a command's visible arguments and options by section."""
    shown = [row for each in parameters if not each.hidden for row in _as_shown(each)]
    options = {each.opts[0]: each for each in shown if not _is_argument(each)}
    sections = {ARGUMENTS: [each for each in shown if _is_argument(each)]} | {
        title: [options[name] for name in names]
        for title, names in group_options(command, [*options]).items()
    }
    return {title: found for title, found in sections.items() if found}


def _as_shown(parameter: Any) -> list[Any]:
    """Return a parameter for each line that this one has in the help."""
    first = copy(parameter)
    first.opts = parameter.opts[:1]
    if parameter.opts == ["--set", "--engine"]:  # As one option, they keep their order.
        engine = copy(parameter)
        engine.opts = ["--engine"]
        engine.metavar = "local|ray"
        engine.help = "Start the agents on this machine or on a Ray cluster."
        return [first, engine]
    return [first if tuple(parameter.opts) in SYNONYMS else parameter]


def parameter_term(parameter: Any) -> str:
    """Return an argument or option as users type it, such as `--epochs N`."""
    if _is_argument(parameter):
        return str(parameter.metavar or parameter.name.upper())
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {parameter.metavar or 'VALUE'}"


def shown_default(parameter: Any) -> str:
    """Return a parameter's default, or "" if it is not worth showing."""
    default = getattr(parameter.default, "value", parameter.default)
    has_value = type(default) in (int, float) or (isinstance(default, str | PurePath) and default)
    return str(default) if has_value and parameter.show_default else ""


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _usage(argument: Any) -> str:
    term = parameter_term(argument)
    return term if argument.required or term.startswith("[") else f"[{term}]"


def _description(parameter: Any) -> str:
    text = parameter.help or ""
    if parameter.required and not _is_argument(parameter):
        return f"{text} This option is required."
    return f"{text} (default: `{default}`)" if (default := shown_default(parameter)) else text


def _command_names(ctx: Any) -> Iterator[str]:
    if ctx.parent is not None:
        yield from (*_command_names(ctx.parent), ctx.info_name)


def _summaries(group: Any, names: Iterable[str]) -> Rows:
    commands = {name: group.commands[name] for name in names}
    return [
        (name, (each.help or "").partition("\n\n")[0])
        for name, each in commands.items()
        if not each.hidden
    ]


def _command_sections(ctx: Any, shows_all: bool) -> dict[str, Rows]:
    group = ctx.command
    if not isinstance(group, Group):
        return {}
    if ctx.parent is not None:
        return {"Commands": _summaries(group, group.commands)}
    if shows_all:
        return {title: _summaries(group, names) for title, names in COMMANDS_BY_SECTION.items()}
    others = [
        (title, ", ".join(name for name in names if name not in EVERYDAY_COMMANDS))
        for title, names in COMMANDS_BY_SECTION.items()
    ]
    return {"Commands": _summaries(group, EVERYDAY_COMMANDS), "More commands": others}


def _print_help(ctx: Any, shows_all: bool = False) -> None:
    from rich.console import Console
    from rich.markdown import Markdown
    from rich.text import Text
    from rich.theme import Theme

    console = Console(theme=Theme({"markdown.code": "cyan"}))
    console.print(Text(ctx.command.get_usage(ctx), style="bold"))
    for paragraph in inspect.cleandoc(ctx.command.help or "").split("\n\n"):
        console.print()
        if paragraph.startswith((" ", "coterie ")):
            console.print(Text(indent(dedent(paragraph), "    ")), soft_wrap=True)
        else:
            console.print(Markdown(paragraph))
    _print_sections(console, _command_sections(ctx, shows_all))
    parameters = parameter_sections(" ".join(_command_names(ctx)), ctx.command.params)
    shown = {
        title: [(parameter_term(each), _description(each)) for each in found]
        for title, found in parameters.items()
        if shows_all or title in (ARGUMENTS, EVERYDAY)
    }
    _print_sections(console, shown)
    if omitted := sum(len(parameters[title]) for title in parameters.keys() - shown.keys()):
        console.print(Text(f"\nRun `{ctx.command_path} --help-all` to see {omitted} more options."))
    if ctx.command.epilog:
        console.print(Text(f"\n{ctx.command.epilog}"), soft_wrap=True)


def _print_sections(console: Any, sections: dict[str, Rows]) -> None:
    from rich.markdown import Markdown
    from rich.padding import Padding
    from rich.table import Table
    from rich.text import Text

    width = max((len(term) for rows in sections.values() for term, _ in rows), default=0)
    width = min(width, MAX_TERM_COLUMNS)
    for title, rows in sections.items():
        console.print(Text(f"\n{title}:", style="bold"))
        if console.width - width < MIN_DESCRIPTION_COLUMNS:
            for term, description in rows:
                console.print(Text(f" {term}", style="bold cyan"))
                console.print(Padding.indent(Markdown(description), 5))
            continue
        table = Table(box=None, show_header=False)
        table.add_column(style="bold cyan", width=width, overflow="fold")
        table.add_column(overflow="fold")
        for term, description in rows:
            table.add_row(Text(term), Markdown(description))
        console.print(table)
