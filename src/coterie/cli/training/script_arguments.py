"""Reads the command lines of `run` and `up`, which give everything after a script to it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import typer

from coterie.cli.help_screen import Command

COMMON_IN_SCRIPTS = frozenset({"--epochs", "--seed"})  # Libraries often define these for them.
TYPED_WORDS = "coterie.typed_words"  # a key of the context's `meta`


class RunCommand(Command):
    """Keeps its arguments as they were typed, because the command that resumes repeats them."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta[TYPED_WORDS] = [*args]
        return super().parse_args(ctx, args)


class UpCommand(Command):
    """Reads options before a script, as `coterie run` does, and on both sides of a job file."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Only the parser can find the script, because an option's value may also end in `.py`.
        ctx.allow_interspersed_args = False
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        path = str(values.get("path"))
        if not path.endswith(".py"):
            ctx.allow_interspersed_args = True
        elif "--" not in args:
            for option in self._misplaced_options(Path(path), values["args"] or ()):
                text = f"{option} is passed to the script. To give it to Coterie, put it first."
                typer.echo(f"Warning: {text}", err=True)
        return super().parse_args(ctx, args)

    def _misplaced_options(self, script: Path, words: Iterable[str]) -> Iterator[str]:
        """Yield Coterie's options among a script's arguments that the script does not mention."""
        try:
            source = script.read_text("utf-8", errors="replace")
        except OSError:  # The command reports that itself.
            return
        own = {name for each in self.params for name in (*each.opts, *each.secondary_opts)}
        given = {word.partition("=")[0] for word in words if word.startswith("--")}
        for option in sorted((own & given) - COMMON_IN_SCRIPTS):
            if option not in source:
                yield option
