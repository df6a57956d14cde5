"""Decides which of the options after a script belong to `coterie up`, and which to the script."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any

import typer

from coterie.cli.help_screen import Command

# Earlier releases did not have these options, and therefore passed them to the script.
LEFT_TO_SCRIPT = frozenset({"--epochs", "--exact", "--memory", "--ranks"}).union(
    {"--invite", "--share-data", "--no-share-data", "--backup-on", "--no-encrypt", "--device"},
    {"--keep-samples", "--engine", "--ray-address", "--input", "--env", "--secret"},
)
COMMON_IN_SCRIPTS = frozenset({"--epochs", "--seed"})  # Libraries often define these for them.


class UpCommand(Command):
    """Leaves some options that follow a script to that script, and warns about unclear ones."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        own_words = takewhile(lambda word: word != "--", args)
        script, *words = [*dropwhile(lambda word: not word.endswith(".py"), own_words)] or [""]
        names = (name for each in self.params for name in (*each.opts, *each.secondary_opts))
        known = {name for name in names if name.startswith("--")}
        options = known.intersection(word.partition("=")[0] for word in words)
        ctx.meta[__name__] = options & LEFT_TO_SCRIPT
        for text in _warnings(Path(script), options):
            typer.echo(f"Warning: {text}", err=True)
        return super().parse_args(ctx, args)

    def get_params(self, ctx: Any) -> list[Any]:
        left = ctx.meta.get(__name__, set())
        params = super().get_params(ctx)
        return [each for each in params if left.isdisjoint(each.opts + each.secondary_opts)]


def _warnings(script: Path, options: Collection[str]) -> Iterator[str]:
    try:
        source = script.read_text("utf-8", errors="replace")
    except OSError:  # The command reports that itself.
        return
    for option in sorted(options):
        is_in_script = option in COMMON_IN_SCRIPTS or option in source
        if option in LEFT_TO_SCRIPT and not is_in_script:
            yield f"{option} is passed to the script. To give it to Coterie, put it first."
        elif option not in LEFT_TO_SCRIPT and is_in_script:
            yield f"{option} is read by Coterie. To pass it on, put -- before the script."
