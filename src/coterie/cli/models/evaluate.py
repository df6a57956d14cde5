"""The `evaluate` command, which scores a model on labelled data or a policy on new episodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.models.batch_options import BatchOptions
from coterie.cli.option_groups import MAX_NEW_TOKENS_FLAGS, expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    EVENTS_FILE,
    AsJson,
    RunName,
    RunsFolder,
    command_output,
    find_run,
)
from coterie.cli.training.finetune import parse_columns
from coterie.errors import JobError
from coterie.launch.protect_inputs import check_outputs
from coterie.machine.files.private_files import as_private_as
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.processes.signals import interrupted_by_sigterm

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source

RECORD_SUFFIXES = (".jsonl", ".json", ".csv", ".tsv", ".xlsx", ".parquet", ".txt", ".gz")
Report = tuple[dict[str, Any], list[str]]  # as JSON data and as lines
EPISODE_OPTIONS = ("episodes", "render", "seed")
LANGUAGE_OPTIONS = ("reward", "tool", "max_new_tokens", "loss", "columns", "ignore", "out")
FILE_OPTIONS = ("label", *LANGUAGE_OPTIONS, *(f.name for f in fields(BatchOptions)))


@dataclass(frozen=True)
class EvaluateOptions(BatchOptions):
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

    def reject(self, names: Sequence[str], scope: str) -> None:
        """Raise JobError if one of these options is given."""
        for name in names:
            if (getattr(self, name) or None) != (getattr(EvaluateOptions, name) or None):
                raise JobError(f"--{name.replace('_', '-')} applies only {scope}. Remove it.")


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
    with command_output(as_json) as write_output, keep_awake(), interrupted_by_sigterm():
        options.check()
        if not files:
            options.reject([n for n in FILE_OPTIONS if n != "step"], "if a labelled file is given")
            write_output(*_play_episodes(run, options, runs))
        else:
            options.reject(EPISODE_OPTIONS, "to episodes, not to a file")
            write_output(*_score_file(run, files, options, runs))


def _is_model(path: Path, runs: Path) -> bool:
    """Tell a further model from the first file of data."""
    from coterie.config.data_names import is_on_hub
    from coterie.data.pretrained.gguf_files import is_gguf
    from coterie.data.pretrained.model_files import is_hub_name
    from coterie.runs.folder.newest_run import names_run
    from coterie.serving.loading.source import Source

    name = path.as_posix()
    if is_gguf(path) or Source(path, name).is_huggingface:
        return True
    if path.is_file() or is_on_hub(name):
        return False
    return names_run(name, runs) or (is_hub_name(name) and path.suffix not in RECORD_SUFFIXES)


def _further_models(paths: Sequence[Path], runs: Path) -> list[str]:
    """Return the names of the models that precede the data."""
    from coterie.serving.loading.source import Source

    last = paths[-1]
    is_model_folder = (last / EVENTS_FILE).is_file() or Source(last, last.name).is_huggingface
    if last.is_dir() and not is_model_folder:  # A job is named after its folder of images.
        paths = paths[:-1]
    return [each.as_posix() for each in takewhile(partial(_is_model, runs=runs), paths)]


def _find_models(names: Sequence[str], first: Source, runs: Path) -> dict[str, Source]:
    """Find the models to compare, and refuse two names for one of them."""
    from coterie.serving.loading.source import Source

    sources = {names[0]: first}
    for name in names[1:]:
        found = Source.find(name, runs)
        for other, source in sources.items():
            if (source.path.resolve(), source.learner) == (found.path.resolve(), found.learner):
                job = min(other, name, key=len)
                remedy = "Remove one of the names."
                if (runs / job).is_dir() and not (runs / job).samefile(found.path):
                    remedy = f"{job} means the job's newest run. For its first, pass {runs / job}."
                raise JobError(f"{other} and {name} both mean {found.path}. {remedy}")
        sources[name] = found
    return sources


def _score_language_models(
    sources: dict[str, Source], files: list[Path], options: EvaluateOptions
) -> Report:
    from coterie.data.files.sources import DataSource
    from coterie.launch.evaluation.language_models import Choices, evaluate_language_models

    options.reject(("label",), "to tables")
    if options.loss and options.reward:
        raise JobError("--loss cannot be combined with --reward. Use one of them.")
    data = DataSource.of(files)
    read: list[Path] = []
    if (out := options.out) is not None:
        if out.suffix != ".jsonl" or not out.parent.is_dir():
            raise JobError(f"--out is {out}. Name a .jsonl file in a folder that exists.")
        read = [*(file.path for file in data.files()), *(each.path for each in sources.values())]
        check_outputs([out], read)
    choices = Choices(
        options.reward or (),
        options.tool or (),
        options.max_new_tokens,
        parse_columns(options.columns or []),
        [name.strip() for each in options.ignore or () for name in each.split(",")],
        options.loss,
        options.encoding,
        out,
    )
    with as_private_as(read, out):
        return evaluate_language_models(sources, data, choices, options)


def needs_one_machine(
    source: Source, paths: Sequence[Path], options: EvaluateOptions, runs: Path
) -> bool:
    """Check whether models are compared, or a language model is scored by more than its loss."""
    from coterie.config.language_model import LanguageModelSpec

    has_objective = isinstance(source.spec, LanguageModelSpec) and source.spec.objective
    has_options = any(getattr(options, name) for name in LANGUAGE_OPTIONS)
    return bool(has_objective or has_options or _further_models(paths, runs))


def _score_file(run: str, paths: list[Path], options: EvaluateOptions, runs: Path) -> Report:
    from coterie.launch.evaluation.labelled import evaluate_labelled
    from coterie.launch.evaluation.several_models import are_language_models, compare_labelled
    from coterie.machine.compute.devices import announce_device
    from coterie.serving.loading.source import Source

    others = _further_models(paths, runs)
    if not (files := paths[len(others) :]):
        raise JobError(f"{others[-1]} is a model. Name a file of records after the models.")
    if len({run, *others}) <= len(others):
        raise JobError("A model is named twice. Remove one of the names.")
    source = Source.find(f"{run}/{options.task}" if options.task else run, runs)
    announce_device(options.device, options.place(source, generates=False).num_local)
    if needs_one_machine(source, paths, options, runs):
        options.reject(
            ("agents", "invite", "listen", "engine"), "to one model's labels or plain loss"
        )
        sources = _find_models([run, *others], source, runs)
        has_options = any(getattr(options, name) for name in LANGUAGE_OPTIONS)
        if has_options or are_language_models(sources, options):
            return _score_language_models(sources, files, options)
        return compare_labelled(sources, files, options.label, options, runs)
    return evaluate_labelled(source, files, options.label, options, runs)


def _play_episodes(run: str, options: EvaluateOptions, runs: Path) -> Report:
    render = options.render
    episodes = options.episodes
    if render is not None and render.suffix.lower() != ".gif":
        raise JobError(f"--render needs a file name that ends in .gif, but got {render}.")
    from coterie.runs.folder.newest_run import take_newest_run

    folder = take_newest_run(run, runs) or find_run(run, runs)
    from coterie.launch.evaluate import USUAL_SCORES, TrainedAgent

    agent = TrainedAgent.of(folder, options.task, options.step)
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
    lines += [f"warning: {text}" for text in agent.task.remarks(agent.model)]
    if render is not None:
        lines.append(f"video    {render} ({num_images} frames)")
    return {**found, "episodes": episodes, "weights": str(agent.weights)}, lines
