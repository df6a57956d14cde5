"""The `cache` command, which lists and deletes cached models, tokens, images and samples."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from coterie.cli.help_screen import Command, Group
from coterie.cli.output import AsJson, command_output
from coterie.errors import JobError, format_size
from coterie.runs.log.event_text import printable

app = typer.Typer(cls=Group, invoke_without_command=True)


@app.callback()
def list_cache(context: typer.Context, as_json: AsJson = False) -> None:
    """List or clear cached models, tokens, images and samples."""
    from coterie.data.pretrained.model_cache import cache_folder, cached_models

    if context.invoked_subcommand is not None:
        return
    with command_output(as_json) as write_output:
        models, folder = cached_models(), cache_folder()
        lines = [
            f"{printable(model.name):<44}  {format_size(model.num_bytes, 'MB'):>10}  "
            f"last used {time.strftime('%Y-%m-%d %H:%M', time.localtime(model.last_used_s))}"
            + "  (incomplete)"
            * model.is_incomplete
            for model in models
        ]
        total = format_size(sum(model.num_bytes for model in models), "MB")
        lines.append(f"The cache in {folder} {f'holds {total}' if models else 'is empty'}.")
        rows = [
            {"name": model.name, "num_bytes": model.num_bytes, "last_used_s": model.last_used_s}
            for model in models
        ]
        write_output({"folder": str(folder), "models": rows}, lines)


@app.command(cls=Command)
def clear(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="The entries to delete. Defaults to all."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Delete cached files. Backups of runs and your own downloads from the Hub are kept."""
    from coterie.data.pretrained.model_cache import cached_models

    with command_output(as_json) as write_output:
        models = {model.name: model for model in cached_models()}
        if unknown := set(names or ()) - models.keys():
            raise JobError(f"{min(unknown)} is not in the cache. List it with `coterie cache`.")
        removed = [model for name, model in models.items() if not names or name in names]
        for model in removed:
            model.remove()
        lines = [
            f"Deleted {printable(m.name)} ({format_size(m.num_bytes, 'MB')})." for m in removed
        ]
        write_output({"removed": [m.name for m in removed]}, lines or ["The cache is empty."])
