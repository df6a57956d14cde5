"""The `submit` command, which checks a command line and adds its job to the queue."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.help_screen import Command
from coterie.cli.machines.pause import parse_duration_s
from coterie.cli.models.batch_options import PredictOptions
from coterie.cli.models.evaluate import EvaluateOptions, evaluate
from coterie.cli.models.predict import export, predict
from coterie.cli.models.serve import ServeOptions, serve
from coterie.cli.option_groups import expand_options, options_from
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    WriteOutput,
    command_output,
    parse_overrides,
    reject_option,
)
from coterie.cli.pool.jobs import find_jobs
from coterie.cli.training import train
from coterie.cli.training.finetune import FinetuneOptions, finetune
from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.pool.queue import Entry, Queue, Submission
    from coterie.pool.request_checks import SubmitSettings
    from coterie.pool.submission import Request
    from coterie.pool.training_job import TrainingJob

COMMANDS: dict[str, Callable[..., None]] = {
    "train": train.train,
    "finetune": finetune,
    "run": train.run,
    "serve": serve,
    "predict": predict,
    "evaluate": evaluate,
    "export": export,
}
MODEL_COMMANDS = ("predict", "evaluate", "export")
# The pool makes these choices itself, or nobody is there to see their result.
REFUSED_OPTIONS = {
    *("--invite", "--dashboard", "--alone", "--dry-run", "--continue", "--keys", "--listen"),
    *("--ship", "--wait", "--device", "--ray-address", "--guests"),
}


@dataclass(frozen=True)
class SubmitOptions:
    priority: Annotated[
        str,
        typer.Option(
            metavar="low|normal|high", help="Jobs of a higher priority take devices from others."
        ),
    ] = "normal"
    min_devices: Annotated[
        int | None,
        typer.Option(
            *("--min-devices", "--min-replicas"),
            metavar="N",
            min=1,
            help="Run the job only on at least N devices. A server reserves that many.",
        ),
    ] = None
    max_devices: Annotated[
        int | None,
        typer.Option(
            *("--max-devices", "--max-replicas"),
            metavar="N",
            min=1,
            help="Give the job at most N devices. Defaults to the job's number of agents, if it "
            "has one.",
        ),
    ] = None
    on: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MACHINE",
            help="Run the job only on this machine, which may be a rented one. Can be repeated.",
        ),
    ] = None
    sweep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUES",
            help="Queue a trial for each value, as in `batch=16,32`. KEY is `lr`, `lora`, "
            "`epochs`, a key of the job, or an option of a script. Repeat it for a grid of at most "
            "256 trials.",
        ),
    ] = None
    trials: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="Search with N trials instead of trying all values, and stop poor trials early. "
            "`--sweep` then also takes ranges, such as `lr=1e-5..1e-2`.",
        ),
    ] = None
    best: Annotated[
        str,
        typer.Option(metavar="METRIC[:min|max]", help="The metric by which trials are ranked."),
    ] = ""
    score_file: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="The JSON file into which each trial writes that metric."
        ),
    ] = ""
    inputs: Annotated[
        list[str] | None,
        typer.Option(
            "--input",
            metavar="PATH",
            help="A file or folder that the job reads, and that other machines may receive. A dot "
            "stands for the whole project. Can be repeated.",
        ),
    ] = None
    env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[=VALUE]",
            help="A variable that the job has on every machine. Can be repeated.",
        ),
    ] = None
    secret: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Send a variable as `--env` does, and hide it in logs."),
    ] = None
    remember: Annotated[
        bool,
        typer.Option(
            "--remember",
            help="Use this `--input`, `--env` and `--secret` for all later jobs from this folder, "
            "in place of what was remembered before.",
        ),
    ] = False
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="The name of the job.")] = ""
    after: Annotated[
        list[str] | None,
        typer.Option(
            metavar="JOB", help="Start only when this job or sweep has finished. Can be repeated."
        ),
    ] = None
    resumable: Annotated[
        bool,
        typer.Option(
            "--resumable",
            help="Declare that a program continues from the files that it has written, so that "
            "the pool may interrupt it.",
        ),
    ] = False
    time_limit: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="End the job, or each trial of a sweep, as failed after this time, such as `45m` "
            "or `2h`. It saves first if it can.",
        ),
    ] = None

    def overrides(self) -> list[str]:
        """Return the keys of the job that these options set."""
        metric, mode = re.split(r":(?=(?:min|max)$)|$", self.best, maxsplit=1)
        values = {"name": self.name, "best": metric, "best.mode": mode}
        return [
            f"{key}={json.dumps(value, ensure_ascii=False)}"
            for key, value in values.items()
            if value
        ]

    def settings(self, words: list[str], runs: Path) -> SubmitSettings:
        """Return the settings with which this command line is queued."""
        from coterie.cluster.workspaces.consent import Consent
        from coterie.pool.request_checks import SubmitSettings

        return SubmitSettings(
            words=words,
            runs=runs,
            is_command=words[0] not in COMMANDS,
            is_model_job=words[0] in MODEL_COMMANDS,
            consent=Consent(
                inputs=self.inputs or [], env=self.env or [], secrets=self.secret or []
            ),
            remember=self.remember,
            min_devices=self.min_devices,
            max_devices=self.max_devices,
            on=self.on or [],
            name=self.name,
            best=self.best,
            score_file=self.score_file,
            has_sweep=bool(self.sweep),
            is_resumable=self.resumable,
            awaits_jobs=bool(self.after),
        )


class SubmitCommand(Command):
    """Accepts the options of `submit` among those of the job's command, but not after a script."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move the options of `submit` before the job's command, and then parse as usual."""
        own = _option_lengths(self)
        theirs: dict[str, int] = {}
        front: list[str] = []
        words: list[str] = []
        while args and args[0] != "--":
            name, has_value, _ = args[0].partition("=")
            length = 1
            if not has_value:
                length = (own | theirs).get(name, 1)
            if length > len(args):
                break
            if name in own and name not in theirs:
                front += args[:length]
            elif not words and name in COMMANDS:
                theirs = _option_lengths(ctx.find_root().command.commands[name])
                words = [args[0]]
            elif words and (name in theirs or words[0] != "run"):
                words += args[:length]
            else:
                break
            args = args[length:]
        return super().parse_args(ctx, [*front, *words, *args])


def _option_lengths(command: Any) -> dict[str, int]:
    """Return the number of words that each option of a command takes, including its name."""
    lengths = {}
    for parameter in command.params:
        if parameter.param_type_name == "option":
            for name in (*parameter.opts, *parameter.secondary_opts):
                lengths[name] = 1 if parameter.is_flag else 2
    return lengths


@expand_options(SubmitOptions)
def submit(
    context: typer.Context,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="COMMAND [ARGS]",
            help="`train`, `finetune`, `run`, `serve`, `predict`, `evaluate` or `export` with its "
            "usual options, or any other program with its arguments.",
            callback=reject_option,
        ),
    ],
    options: SubmitOptions,
    as_json: AsJson = False,
) -> None:
    """Add a job to the pool's queue.

    The job is checked at once, and its code, configuration and variables are frozen. The options of
    `submit` go before a script or another program.

        coterie submit train job.yaml --epochs 20
        coterie submit finetune HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl
        coterie submit --after support --max-replicas 2 serve support
        coterie submit predict support prompts.jsonl --out answers.jsonl
        coterie submit --sweep batch=16,32,64 train job.yaml
        coterie submit --input . python -m project.train
    """
    with command_output(as_json):
        words = _without_run(words)
        given = _parse(context, words)
        given["changed_keys"] = [*(given.get("changed_keys") or ()), *options.overrides()]
    with command_output(as_json or given["as_json"]) as write_output:
        from coterie.pool.overview import job_row
        from coterie.pool.queue import Queue, priority_of
        from coterie.pool.queue_checks import check_dependencies, check_not_queued, ordered_after
        from coterie.pool.request_checks import checked_request
        from coterie.pool.submission import submit_training

        queue = Queue()
        priority = priority_of(options.priority)
        shared: dict[str, object] = {"on": options.on or []}
        if options.time_limit is not None:
            shared["time_limit_s"] = parse_duration_s(options.time_limit, "--time-limit")
        after = find_jobs(queue, options.after or ())
        check_dependencies(after)
        offered: list[str] = []
        request = checked_request(options.settings(words, given["runs"]), queue, offered)
        if words[0] in MODEL_COMMANDS:
            submissions = [_model_job(given, options, request, queue)]
        elif options.sweep or options.trials:
            submissions = _sweep(given, options, request, queue, write_output)
        elif words[0] == "serve":
            from coterie.pool.inference_submission import submit_server

            settings = options_from(ServeOptions, given)
            submissions = [submit_server(given["source"], settings, request, queue)]
        else:
            training = _training_job(given, request, write_output)
            check_not_queued(queue, training.resumed)
            submissions = [submit_training(training.job, request, training.resumed)]
        submissions = [each.model_copy(update=shared) for each in submissions]
        submissions = [ordered_after(each, after) for each in submissions]
        entries = queue.add(submissions, priority)
        if options.remember:
            request.consent.remember()
        result = {"jobs": [*map(job_row, entries)], "sent": offered}
        write_output(result, _describe(queue, entries, offered))


def _without_run(words: list[str]) -> list[str]:
    """Turn `run -m MODULE` and `run SCRIPT.sh` into the commands that they mean."""
    if words[:2] == ["run", "-m"]:
        return ["python", *words[1:]]
    if words[0] == "run" and words[1:] and words[1].endswith(".sh"):
        return ["bash", *words[1:]]
    if words[0] == "coterie" and words[1:] and words[1] in COMMANDS.keys() - MODEL_COMMANDS:
        return words[1:]
    return words


def _parse(context: typer.Context, words: Sequence[str]) -> dict[str, Any]:
    """Parse a command line as the command itself would, and return its parameters."""
    if words[0] not in COMMANDS:
        return {"runs": DEFAULT_RUNS_FOLDER, "as_json": False, "resume": False, "resume_from": None}

    @wraps(COMMANDS[words[0]])
    def collect(**given: Any) -> dict[str, Any]:
        return given

    # Typer converts values, such as paths and choices, only when it calls a command.
    app = typer.Typer(add_completion=False, rich_markup_mode="markdown")
    settings = train.RUN_SETTINGS if words[0] == "run" else None
    app.command(cls=Command, context_settings=settings)(collect)
    command: Any = typer.main.get_command(app)
    root: Any = context.find_root()
    given: dict[str, Any] = command.invoke(command.make_context(words[0], [*words[1:]], root))
    for each in command.params:
        if each.opts[0] in REFUSED_OPTIONS and given.get(each.name):
            raise JobError(f"Queued jobs do not support {each.opts[0]}. Remove it.")
        if each.opts[0] in ("--input", "--env", "--secret") and given.get(each.name):
            raise JobError(f"{each.opts[0]} is an option of `submit`. Put it before `{words[0]}`.")
    return given


def _training_job(
    given: Mapping[str, Any], request: Request, write_output: WriteOutput
) -> TrainingJob:
    """Turn the parameters of a training command or of another program into its job."""
    from coterie.pool import training_job
    from coterie.pool.submission import command_job

    if request.is_command:
        return training_job.TrainingJob(command_job(request.words, given["changed_keys"]))
    if request.words[0] == "train":
        settings = options_from(train.TrainOptions, given).train_settings()
        return training_job.from_train(given["paths"], settings, request.runs, write_output)
    if request.words[0] == "finetune":
        options = options_from(FinetuneOptions, given)
        start = options.start_settings()
        return training_job.from_finetune(
            given["model"], given["data"], options.settings(), start, request.runs, write_output
        )
    run_options = options_from(train.ScriptRunOptions, given)
    overrides = [*run_options.overrides(), *parse_overrides(given["changed_keys"] or ())]
    start = run_options.start_settings()
    return training_job.from_run(given["words"], overrides, start, request.runs)


def _sweep(
    given: Mapping[str, Any],
    options: SubmitOptions,
    request: Request,
    queue: Queue,
    write_output: WriteOutput,
) -> list[Submission]:
    from coterie.pool.sweeps.space import Space
    from coterie.pool.sweeps.submission import submit_sweep

    space = Space.parse(options.sweep or (), options.trials)
    if request.words[0] == "serve" or given["resume"] or given["resume_from"]:
        raise JobError("A sweep trains new runs, so it cannot serve or resume. Remove --sweep.")
    changed_keys = [*(given["changed_keys"] or ())]
    has_own_schedule = any(each.strip().startswith("scheduler") for each in changed_keys)
    if request.words[0] == "finetune":  # A swept limit replaces the default one.
        for axis in space.axes:
            if axis.key.startswith("until."):
                changed_keys.append(f"{axis.key}={axis.values[0]}")
    training = _training_job({**given, "changed_keys": changed_keys}, request, write_output)
    space.num_train = 0 if has_own_schedule else training.num_train
    taken_names = {entry.submission.sweep for entry in queue.entries()}
    submissions = submit_sweep(training.job, space, request, taken_names)
    if space.num_searched:
        write_output(None, [f"The search tries {axis.describe()}." for axis in space.axes])
    return [each.model_copy(update={"sweep_alias": options.name}) for each in submissions]


def _model_job(
    given: Mapping[str, Any], options: SubmitOptions, request: Request, queue: Queue
) -> Submission:
    """Check `predict`, `evaluate` or `export` for the queue."""
    from coterie.pool.inference_submission import submit_model_job

    command = request.words[0]
    if options.sweep or options.trials or options.best or given.get("engine") == "ray":
        raise JobError(
            f"A queued `{command}` has no --sweep, --trials, --best or --engine. Remove it."
        )
    settings: PredictOptions | EvaluateOptions | None = None
    if command == "predict":
        settings = options_from(PredictOptions, given)
    elif command == "evaluate":
        settings = options_from(EvaluateOptions, given)
    model = given["run" if command == "evaluate" else "source"]
    return submit_model_job(model, given.get("files") or (), settings, options.name, request, queue)


def _describe(queue: Queue, entries: Sequence[Entry], offered: Sequence[str]) -> list[str]:
    from coterie.pool.overview import NO_POOL
    from coterie.pool.sweeps.results import metric_of

    sweep = entries[0].submission.sweep
    if sweep:
        best = metric_of(entries[0])
        direction = "lowest" if best.is_lower_better else "highest"
        lines = [
            f"Queued the sweep {sweep} as jobs {entries[0].id} to {entries[-1].id}.",
            f"To rank its trials by the {direction} {best.metric}, run: coterie trials {sweep}",
        ]
    else:
        lines = [
            f"Queued {each.name} as job {each.id}. Its folder is {each.submission.run_folder}."
            for each in entries
        ]
    lines += offered
    if not queue.has_pool():
        lines.append(NO_POOL)
    return lines
