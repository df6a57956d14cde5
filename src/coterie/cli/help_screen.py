"""Prints the help of a command. Typer's own help shows Python types, and cannot order options."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from copy import copy
from pathlib import PurePath
from textwrap import dedent, indent
from typing import Any

from typer.core import TyperCommand, TyperGroup

from coterie.cli.help_sections import SECTIONS, group_options
from coterie.cli.option_groups import SYNONYMS

MAX_TERM_COLUMNS = 31  # The two forms of a switch must fit on one line.
Rows = list[tuple[str, str]]  # what users type, and its description in Markdown


class Command(TyperCommand):
    """A command with Coterie's help."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _print_help(ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return ["[OPTIONS]", *(_usage(each) for each in self.params if _is_argument(each))]


class Group(TyperGroup):
    """A command with subcommands, which are listed by section."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _print_help(ctx)

    def list_commands(self, ctx: Any) -> list[str]:
        return [name for name in {**SECTIONS, **self.commands} if name in self.commands]


def parameter_sections(command: str, parameters: Sequence[Any]) -> dict[str, list[Any]]:
    """Return a command's visible arguments and options by section."""
    shown = [row for each in parameters if not each.hidden for row in _as_shown(each)]
    options = {each.opts[0]: each for each in shown if not _is_argument(each)}
    sections = {"Arguments": [each for each in shown if _is_argument(each)]} | {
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


def _sections(ctx: Any) -> dict[str, Rows]:
    command = ctx.command
    sections = dict[str, Rows]()
    parameters = parameter_sections(" ".join(_command_names(ctx)), command.get_params(ctx))
    for name in command.list_commands(ctx) if isinstance(command, Group) else ():
        if not (subcommand := command.commands[name]).hidden:
            summary = (subcommand.help or "").partition("\n\n")[0]
            sections.setdefault(SECTIONS.get(name, "Commands"), []).append((name, summary))
    for title, found in parameters.items():
        sections[title] = [(parameter_term(each), _description(each)) for each in found]
    return sections


def _print_help(ctx: Any) -> None:
    from rich.console import Console
    from rich.markdown import Markdown
    from rich.table import Table
    from rich.text import Text
    from rich.theme import Theme

    console = Console(theme=Theme({"markdown.code": "cyan"}))
    sections = _sections(ctx)
    console.print(Text(ctx.command.get_usage(ctx), style="bold"))
    for paragraph in inspect.cleandoc(ctx.command.help or "").split("\n\n"):
        console.print()
        if paragraph.startswith((" ", "coterie ")):
            console.print(Text(indent(dedent(paragraph), "    ")), soft_wrap=True)
        else:
            console.print(Markdown(paragraph))
    width = max(len(term) for rows in sections.values() for term, _ in rows)
    for title, rows in sections.items():
        table = Table(box=None, show_header=False)
        table.add_column(style="bold cyan", width=min(width, MAX_TERM_COLUMNS), overflow="fold")
        table.add_column(overflow="fold")
        for term, description in rows:
            table.add_row(Text(term), Markdown(description))
        console.print(Text(f"\n{title}:", style="bold"), table)
    if ctx.command.epilog:
        console.print(Text(f"\n{ctx.command.epilog}"), soft_wrap=True)
