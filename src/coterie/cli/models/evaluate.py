"""The `evaluate` command, which scores a model on labelled data or a policy on new episodes."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.models.batch_options import BatchOptions
from coterie.cli.option_groups import MAX_NEW_TOKENS_FLAGS, expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunName,
    RunsFolder,
    command_output,
    find_run,
)
from coterie.launch.inference.batch_settings import EvaluateSettings


@dataclass(frozen=True)
class EvaluateOptions(BatchOptions, EvaluateSettings):
    label: Annotated[
        str,
        typer.Option(
            metavar="COLUMN",
            help="The column of a table that holds the labels. Defaults to the run's label "
            "column, or else to `label`.",
        ),
    ] = ""
    episodes: Annotated[
        int, typer.Option(metavar="N", min=1, help="The number of episodes to play.")
    ] = 100
    render: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.gif",
            help="Record the first episode as an animated GIF. This needs the `images` extra "
            "and the environment's rendering library.",
        ),
    ] = None
    seed: Annotated[
        int, typer.Option(metavar="N", min=0, help="The random seed of the episodes.")
    ] = 0
    task: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The task to evaluate, if the run trained separate tasks."
        ),
    ] = ""

    reward: Annotated[
        list[str] | None,
        typer.Option(
            "--reward",
            metavar="REWARD",
            help="Generate a response to each prompt, and score it with a reward of `coterie "
            "finetune`. Repeat it to sum several. Defaults to the run's rewards.",
        ),
    ] = None
    tool: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FILE.py:NAME",
            help="A function that the models may call. It can be repeated. Defaults to the run's "
            "tools.",
        ),
    ] = None
    max_new_tokens: Annotated[
        int | None,
        typer.Option(
            *MAX_NEW_TOKENS_FLAGS,
            metavar="N",
            min=1,
            help="Cut responses off after N tokens. Defaults to the run's limit, or else to 256.",
        ),
    ] = None
    loss: Annotated[
        bool,
        typer.Option("--loss", help="Measure the loss on the file's responses, for any run."),
    ] = False
    columns: Annotated[
        list[str] | None,
        typer.Option(metavar="PART=NAME,...", help="Your own names for the parts of a record."),
    ] = None
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="FIELD,...", help="The fields of the records that have no meaning."),
    ] = None
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE.jsonl", help="Save all generated responses with their scores."),
    ] = None


@expand_options(EvaluateOptions)
def evaluate(
    run: RunName,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[MODEL]... [FILE]...",
            help="A labelled table, a folder with a subfolder of images for each class, or a file "
            "of conversations. Leave it out for a reinforcement learning run. Further models "
            "come before the files.",
        ),
    ] = None,
    *,
    options: EvaluateOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Evaluate a model on labelled data, or a policy on new episodes.

    A classifier gets its accuracy, the precision and recall of each class, and the AUC if there are
    two classes. A regression model gets R², RMSE and MAE. Both are compared with a constant
    prediction. Several models are listed from the best to the worst by accuracy or MSE, and the
    lead of the best one is shown with its 95% confidence interval.

    A language model gets the metrics of its run's objective, or else its loss and perplexity.
    Several language models are scored by the objective of the last run among them, and each
    difference is shown with its 95% confidence interval.

    A policy acts as it did in the run's evaluations. With `--json`, its result has
    `return`, `spread`, `length` and `success`, which is null if the environment does not report it.

        coterie evaluate people new.csv
        coterie evaluate runs/people runs/people-2 new.csv
        coterie evaluate models/base sums new.jsonl --reward number --out responses.jsonl
        coterie evaluate cartpole --episodes 100 --render pole.gif
    """
    with command_output(as_json) as write_output:
        if files:
            from coterie.launch.evaluation.score_files import score_files

            write_output(*score_files(run, files, options, runs))
        else:
            from coterie.launch.evaluation.episodes import check_episodes, play_episodes
            from coterie.runs.folder.newest_run import take_newest_run

            check_episodes(options)
            folder = take_newest_run(run, runs) or find_run(run, runs)
            write_output(*play_episodes(folder, options))
