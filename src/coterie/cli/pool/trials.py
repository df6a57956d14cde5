"""The `trials` command, which ranks the trials of a sweep."""

from __future__ import annotations

from typing import Annotated

import typer

from coterie.cli.output import AsJson, command_output


def trials(
    name: Annotated[
        str, typer.Argument(metavar="[SWEEP]", help="The name of a sweep. Defaults to the newest.")
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Rank the trials of a sweep.

    A trial's score is that of its best weights, the last value that its framework reported, or the
    value in its score file. Only trials that have finished get a rank.

        coterie trials digits-sweep
    """
    with command_output(as_json) as write_output:
        from coterie.pool.queue import Queue
        from coterie.pool.sweeps.results import find_trials, ranking, ranking_lines

        sweep = ranking(find_trials(Queue(), name))
        write_output(sweep, ranking_lines(sweep))
