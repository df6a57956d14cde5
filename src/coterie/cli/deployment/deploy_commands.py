"""Validates the command line of a container without running it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from coterie.cli.models.serve import ServeOptions
from coterie.cli.option_groups import options_from
from coterie.deploy.check.commands import Program
from coterie.deploy.check.manifests import unknown
from coterie.errors import JobError
from coterie.launch.deployed_program import describe_program
from coterie.runs.checkpoints.stored_weights import normalize_step

HELP_OPTIONS = ("--help", "--help-all")


def this_program(root_command: Any) -> Program:
    """Describe the commands, Ray Serve arguments and open routes that this version accepts."""
    return describe_program(partial(parse_command, root_command))


def parse_command(command: Any, words: Sequence[str]) -> dict[str, Any]:
    """Return the parsed options and arguments of a command line, or raise JobError."""
    # Never parse a group's options, since parsing alone prints help or installs completion.
    while inner := getattr(command, "commands", None):
        name, *words = words or [""]
        if name in (*HELP_OPTIONS, "--version") or (
            name not in inner and _runs_alone(command, name)
        ):
            return {}
        if name not in inner:
            raise JobError(unknown("a command of Coterie", name, inner, "See coterie --help."))
        command = inner[name]
    if any(word in HELP_OPTIONS for word in words):
        return {}
    try:
        options: dict[str, Any] = command.make_context(command.name, list(words)).params
    except Exception as error:  # The class of usage errors depends on Typer's version.
        if not hasattr(error, "format_message"):
            raise
        raise JobError(f"coterie {command.name}: {error.format_message()}") from None
    _check_options(command, options)
    if command.name == "train":  # It takes several tables, but only one job file.
        options["path"] = options["paths"][0]
    return options


def _runs_alone(group: Any, word: str) -> bool:
    return bool(group.invoke_without_command) and word[:1] in ("", "-")


def _check_options(command: Any, options: dict[str, Any]) -> None:
    """Raise JobError for mistakes that a command would otherwise report only when it runs."""
    if command.name == "up" and options["args"] and not str(options["path"]).endswith(".py"):
        known = [name for parameter in command.params for name in parameter.opts]
        raise JobError(unknown("an option of coterie up", options["args"][0], known))
    if command.name == "join" and not (options["key"] or options["data"]):
        raise JobError("coterie join needs a key. Add --key.")
    if command.name == "serve":
        options_from(ServeOptions, options).check()
        normalize_step(options["step"])
