"""The `evaluate` command, which scores a model on labelled data or a policy on new episodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.models.model_options import ModelOptions
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    Encoding,
    RunName,
    RunsFolder,
    command_output,
    find_run,
)
from coterie.errors import JobError
from coterie.launch.display.output import warn_if_newer_run
from coterie.machine.keep_awake import keep_awake

Report = tuple[dict[str, Any], list[str]]  # as JSON data and as lines
EPISODE_OPTIONS = ("episodes", "render", "seed")
FILE_OPTIONS = ("label", "encoding", *(each.name for each in fields(ModelOptions)))


@dataclass(frozen=True)
class EvaluateOptions(ModelOptions):
    label: Annotated[
        str,
        typer.Option(
            metavar="COLUMN",
            help="The column of a table that holds the labels. Defaults to the run's label "
            "column, or else to `label`.",
        ),
    ] = ""
    encoding: Encoding = ""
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

    def reject(self, names: Sequence[str], scope: str) -> None:
        """Raise JobError if one of these options is given."""
        for name in names:
            if (getattr(self, name) or None) != (getattr(EvaluateOptions, name) or None):
                raise JobError(f"--{name} applies only {scope}. Remove it.")


@expand_options(EvaluateOptions)
def evaluate(
    run: RunName,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="A labelled table, a folder with a subfolder of images for each class, or a file "
            "of conversations. Leave it out for a reinforcement learning run.",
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
    prediction. A language model gets its loss and perplexity.

    A policy uses the run's best weights and does not explore. With `--json`, its result has
    `return`, `spread`, `length` and `success`, which is null if the environment does not report it.

        coterie evaluate people new.csv
        coterie evaluate cartpole --episodes 100 --render pole.gif
    """
    with command_output(as_json) as write_output, keep_awake():
        warn_if_newer_run(run, runs)
        if not files:
            options.reject(FILE_OPTIONS, "if a labelled file is given")
            write_output(*_play_episodes(run, options, runs))
        else:
            options.reject(EPISODE_OPTIONS, "to episodes, not to a file")
            write_output(*_score_file(run, files, options, runs))


def _score_file(run: str, files: list[Path], options: EvaluateOptions, runs: Path) -> Report:
    from coterie.data.files.sources import DataSource
    from coterie.machine.devices import announce_device
    from coterie.serving.inputs.input_forms import as_run_reads
    from coterie.serving.loading.load import load_trained
    from coterie.serving.loading.source import Source
    from coterie.serving.outputs.evaluate_file import evaluate_file

    source = Source.find(f"{run}/{options.task}" if options.task else run, runs)
    announce_device(options.device)
    trained = load_trained(
        source, options.step, device=options.device or None, model=options.model or None
    )
    names = [options.label, *(trained.signature.columns if trained.signature else ())]
    data = as_run_reads(DataSource.of(files), source.spec, options.encoding, names)
    scores = evaluate_file(trained, data, options.label, options.use_keys)
    found = {"model": source.name, "version": trained.version, **scores.metrics, **scores.counts}
    if scores.classes:
        found["classes"] = {name: asdict(each) for name, each in scores.classes.items()}
    return found, scores.describe()


def _play_episodes(run: str, options: EvaluateOptions, runs: Path) -> Report:
    render = options.render
    episodes = options.episodes
    if render is not None and render.suffix.lower() != ".gif":
        raise JobError(f"--render needs a file name that ends in .gif, but got {render}.")
    folder = find_run(run, runs)
    from coterie.launch.evaluate import USUAL_SCORES, TrainedAgent

    agent = TrainedAgent.of(folder, options.task)
    num_images = agent.record(render, options.seed) if render else 0
    found = agent.test(episodes, options.seed)
    lines = [
        f"return   {found['return']:.4g} ± {found['spread']:.3g}, over {episodes} episodes",
        f"length   {found['length']:.4g} steps",
        *(f"{name:<8} {found[name]:.4g}" for name in found if name not in USUAL_SCORES),
        f"weights  {agent.weights}",
    ]
    if found["success"] is not None:
        lines.insert(1, f"success  {found['success']:.0%}")
    if render is not None:
        lines.append(f"video    {render} ({num_images} frames)")
    return {**found, "episodes": episodes, "weights": str(agent.weights)}, lines
