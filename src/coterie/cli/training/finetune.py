"""The `finetune` command, which writes and runs the job that fine-tunes a language model."""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_args

import typer

from coterie.cli.inspection.dashboard import showing_run
from coterie.cli.models.model_options import warn_if_newer_run
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    Overrides,
    RunsFolder,
    WriteOutput,
    command_output,
)
from coterie.cli.training.data_job import job_name, write_numbered_job
from coterie.cli.training.objective_options import ObjectiveOptions
from coterie.cli.training.train import (
    LearnOptions,
    ResumeFromOption,
    ResumeOption,
    choose_run,
    run_job,
)
from coterie.config.chat_options import ColumnRole
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.launch.start.early_imports import fork_server
from coterie.machine.terminal import outliving_terminal
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import printable

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.launch.jobs.finetune import FinetuningJob

DEFAULT_RANK = 8
ONLINE_RANK = 4  # Generators receive the adapter after each step.
MAX_SHOWN_CHARS = 300


@dataclass(frozen=True)
class FinetuneOptions(ObjectiveOptions, LearnOptions):
    epochs: Annotated[
        float | None,
        typer.Option(
            metavar="N",
            help="Stop after N epochs. Defaults to 3, or 1 with pairs, rewards or a teacher. A "
            "small file gets up to 10.",
        ),
    ] = None
    steps: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Stop after N optimizer steps.")
    ] = None
    lora: Annotated[
        int | None,
        typer.Option(
            metavar="RANK",
            min=1,
            help="The rank of the LoRA adapter. Defaults to 8, or 4 with rewards or a teacher.",
        ),
    ] = None
    full: Annotated[
        bool, typer.Option("--full", help="Train all weights instead of a LoRA adapter.")
    ] = False
    batch: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="The examples, pairs or prompts in one step, over all agents. Defaults to 8, or 4 "
            "with rewards.",
        ),
    ] = None
    lr: Annotated[
        float | None,
        typer.Option(
            metavar="RATE",
            help="The initial learning rate. Defaults to 0.001 for small models, less for large "
            "ones, pairs or rewards, and a tenth of that with `--full`.",
        ),
    ] = None
    max_length: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=2,
            help="Truncate conversations, and split texts, after N tokens. Defaults to 1024, or "
            "the model's context if that is shorter.",
        ),
    ] = None
    validation: Annotated[
        str | None,
        typer.Option(
            metavar="FRACTION|FILE",
            help="The fraction of the records to hold out, or a file of validation records. "
            "Defaults to 0.05, but at most 200 records.",
        ),
    ] = None
    columns: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PART=NAME,...",
            help="Your own names for the parts of a record, which are prompt, response, context, "
            "system, messages, tools, text, chosen and rejected.",
        ),
    ] = None
    keep: Annotated[
        list[str] | None,
        typer.Option(
            metavar="CONDITION",
            help="Train only on responses that meet a condition, such as `'rating>=4'`. It can be "
            "repeated.",
        ),
    ] = None
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="FIELD,...", help="The fields that have no meaning for training."),
    ] = None
    template_options: Annotated[
        list[str] | None,
        typer.Option(
            "--template-option",
            metavar="NAME=VALUE",
            help="An option of the model's chat template, such as `enable_thinking=false`, for "
            "training and serving. It can be repeated. Switches default to what suits the data.",
        ),
    ] = None
    stages: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="Split the model's layers among N agents. By default, a model is split only if it "
            "does not fit on one agent.",
        ),
    ] = None
    bits: Annotated[
        int | None,
        typer.Option(
            metavar="32|16|8|4",
            help="Store each frozen weight in this many bits. 8 and 4 save memory, but change the "
            "model's outputs.",
        ),
    ] = None
    trust_remote_code: Annotated[
        bool,
        typer.Option("--trust-remote-code", help="Run Python code that comes with the model."),
    ] = False
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Check the data, show one example and write the job, but do not train.",
        ),
    ] = False
    changed_keys: Overrides = None
    resume: ResumeOption = False
    resume_from: ResumeFromOption = None

    def task(self, model: str, data: str | list[str]) -> dict[str, Any]:
        """Return the job's `task` section.

        >>> FinetuneOptions(full=True, validation="0.1").task("gpt2", "a.csv")
        {'model': 'gpt2', 'train': 'a.csv', 'lora': None, 'validation': 0.1}
        """
        from coterie.config.overrides import with_overrides

        if self.full and self.lora is not None:
            raise JobError("--lora cannot be combined with --full. Use one of them.")
        if self.bits not in (None, 32, 16, 8, 4):
            raise JobError(f"--bits must be 32, 16, 8 or 4, but it is {self.bits}.")
        objective = self.objective_section()
        rank = None if self.full else self.lora or (ONLINE_RANK if objective else DEFAULT_RANK)
        optional = {
            "validation": _fraction_or_file(self.validation),
            "columns": _columns(self.columns or []) or None,
            "keep": self.keep or None,
            "ignore": [n.strip() for each in self.ignore or () for n in each.split(",")] or None,
            "template_options": with_overrides({}, self.template_options or (), "--template-option")
            or None,
            "max_length": self.max_length,
            "stages": self.stages,
            "bits": self.bits,
            "trust_remote_code": self.trust_remote_code or None,
        }
        given = {key: value for key, value in optional.items() if value is not None}
        return {"model": model, "train": data, "lora": rank, **given, **objective}

    @property
    def forks_agents(self) -> bool:
        """Whether the options already show that local agent processes will hold the whole model."""
        has_processes = (self.agents or 0) > 1 or (self.invite and self.agents != 0)
        uses_stages = self.stages or self.bits or self.rewards or self.teacher
        return has_processes and not (self.dry_run or uses_stages)

    def overrides(self) -> list[str]:
        """Return the options outside the `task` section as `key=value` overrides.

        >>> FinetuneOptions(steps=5, lr=1e-5, changed_keys=["seed=1"]).overrides()
        ['until.steps=5', 'optimizer.with.lr=1.0e-05', 'seed=1']
        """
        from coterie.config.yaml_io import write_inline

        if self.lr is not None and not 0 < self.lr < float("inf"):
            raise JobError(f"--lr is {self.lr:g}. Use a positive number, such as 0.0002.")
        keys = {"until.steps": self.steps, "batch": self.batch, "optimizer.with.lr": self.lr}
        own = [f"{key}={write_inline(value)}" for key, value in keys.items() if value is not None]
        return [*super().overrides(), *own, *(self.changed_keys or ())]


def _columns(texts: list[str]) -> dict[str, str]:
    """Parse the values of --columns.

    >>> _columns(["prompt=Ticket, in full,response=Reply"])
    {'prompt': 'Ticket, in full', 'response': 'Reply'}
    """
    columns: dict[str, str] = {}
    for pair in (pair for text in texts for pair in re.split(r",(?=\s*\w+\s*=)", text)):
        role, _, name = map(str.strip, pair.partition("="))
        if role not in get_args(ColumnRole) or role in columns or not name:
            raise JobError(
                f"--columns cannot use {pair!r}. Name each part once, as in prompt=NAME,"
                f"response=NAME. The parts are {', '.join(get_args(ColumnRole))}."
            )
        columns[role] = name
    return columns


def _fraction_or_file(text: str | None) -> float | str | None:
    try:
        fraction = float(text or "")
    except ValueError:
        return text
    if not 0 <= fraction < 1:
        raise JobError(f"--validation is {text}. Use a fraction below 1, such as 0.1, or a file.")
    return fraction


@outliving_terminal()
@expand_options(FinetuneOptions)
def finetune(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="A name on the Hugging Face Hub, a model folder, or an earlier run.",
        ),
    ],
    data: Annotated[
        list[str],
        typer.Argument(
            metavar="DATA...",
            help="JSONL, JSON, CSV, Excel, Parquet or text files, which may be compressed, or "
            "hf://datasets/OWNER/NAME.",
        ),
    ],
    options: FinetuneOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Fine-tune a language model on texts, preferences, rewards or a teacher.

    Records may hold `messages`, ShareGPT's `conversations`, Alpaca's `instruction` and `output`,
    `prompt` and `completion`, `question` and `answer`, or `text`. Records with `chosen` and
    `rejected` are trained with DPO. With `--reward` or `--teacher`, the model responds to the
    records' prompts itself. The command writes the job file NAME.yaml and trains it. For a gated
    model, set the variable `HF_TOKEN`.

        coterie finetune HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl --name support
        coterie finetune models/base faq.csv --full --epochs 2
        coterie finetune models/base problems.jsonl --reward number
    """
    imports = fork_server("language_model") if options.forks_agents else nullcontext()
    with command_output(as_json) as write_output, imports:
        path, prepared = write_job(model, data, options, runs, write_output)
        if options.dry_run:
            _show_dry_run(path, prepared, write_output)
            return
        run = Finetuning.start(path, prepared, options, runs, write_output)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        run_job(run.job, runs, run.resume_path, screen, write_output, run.finish, options.invite)


def _show_dry_run(path: Path, prepared: FinetuningJob, write_output: WriteOutput) -> None:
    """Show an example, and the warnings that the run would otherwise show."""
    from coterie.llm.training_data.example_text import example_lines

    heading = "This is the first example. Only the lines marked TRAINED count towards the loss."
    if prepared.values["task"].keys() & {"grpo", "distillation"}:
        heading = (
            "This is the first prompt, without any tools. Only responses to it are trained on."
        )
    result = {"job": str(path), "warnings": prepared.notes, "example": prepared.example}
    lines = example_lines(prepared.example)
    if prepared.rejected:
        heading = "This is the first pair. DPO makes the lines marked TRAINED more likely."
        lines += ["", "It makes those of the rejected response less likely."]
        lines += example_lines(prepared.rejected)
        result["rejected"] = prepared.rejected
    warnings = [WARNING_PREFIX + printable(note) for note in prepared.notes]
    write_output(result, ["", heading, *lines, *([""] if warnings else []), *warnings])


def write_job(
    model: str,
    data: Sequence[str | Path],
    options: FinetuneOptions,
    runs: Path,
    write_output: WriteOutput,
) -> tuple[Path, FinetuningJob]:
    """Check the model and the data, and write the job file into the working directory."""
    from coterie.config.installed import require_package
    from coterie.data.files.sources import DataSource
    from coterie.launch.jobs.earlier_run import find_earlier_run, merged_model
    from coterie.launch.jobs.finetune import finetuning_job, names_in_job
    from coterie.launch.jobs.post_training_job import check_functions

    source = DataSource.of(data)
    task, overrides = options.task(model, names_in_job(source)), options.overrides()
    if options.dry_run and (options.resume or options.resume_from or options.dashboard):
        raise JobError("--dry-run starts no run to resume or to show. Remove one of the options.")
    if options.dry_run and options.invite:
        raise JobError("--dry-run starts no run to invite to. Remove one of the options.")
    for package in ("transformers", *([] if options.full else ["peft"])):
        require_package(package, "coterie finetune")
    if earlier := find_earlier_run(model, runs):
        warn_if_newer_run(model, runs)
        task["model"] = folder = merged_model(earlier).as_posix()
        write_output(None, [f"The base model is the run {earlier.path}, saved in {folder}."])
    if options.teacher and (earlier := find_earlier_run(options.teacher, runs)):
        task["distillation"]["teacher"] = folder = merged_model(earlier).as_posix()
        write_output(None, [f"The teacher is the run {earlier.path}, saved in {folder}."])
    if isinstance(task.get("validation"), str):
        task["validation"] = names_in_job(DataSource.of(task["validation"]))
    elif "validation" not in task and (held_out := source.held_out_split()):
        task["validation"] = names_in_job(held_out)
    name = job_name(Path(f"{source.stem}.yaml"))
    prepared = finetuning_job(name, task, overrides, partial(_resumed_task, options, runs))
    if options.dry_run:  # A run loads them as it starts, and they may be slow to import.
        check_functions(prepared.spec, Path.cwd())
    path = write_numbered_job(prepared.values, overrides)
    advice = f"To change it, edit the file and run: coterie train {path}"
    write_output(None, [*prepared.description, f"The job is in {path}. {advice}"])
    return path, prepared


def _resumed_task(options: FinetuneOptions, runs: Path, job: Job) -> LanguageModelSpec | None:
    """Return the `task` section of the run that is resumed, which must keep its examples."""
    from coterie.config.job import load_job
    from coterie.runs.folder.job_runs import JobRuns

    own = JobRuns(job, Path(f"{job.name}.yaml"), runs, is_generated=True)
    with suppress(JobError):  # The start of the run reports that there is nothing to resume.
        path = own.to_resume() if options.resume else options.resume_from
        for folder in (path, *path.resolve().parents[:2]) if path else ():
            if (folder / "job.yaml").is_file():
                task = load_job(folder / "job.yaml").task
                return task if isinstance(task, LanguageModelSpec) else None
    return None


@dataclass(frozen=True)
class Finetuning:
    """A job that is ready to run, and its responses to a held-out prompt before and after."""

    job: Job
    resume_path: Path | None
    prepared: FinetuningJob
    write_output: WriteOutput
    texts: Mapping[str, str]  # empty if this process may lack the memory for the whole model
    serve_options: list[str] | None = None  # for a model that is split

    @classmethod
    def start(
        cls,
        path: Path,
        prepared: FinetuningJob,
        options: FinetuneOptions,
        runs: Path,
        write_output: WriteOutput,
    ) -> Finetuning:
        """Load the job file, and show the base model's response."""
        from coterie.config.job import load_job
        from coterie.launch.jobs.finetune import response_before
        from coterie.launch.split.split_choice import is_split
        from coterie.runs.checkpoints.checkpoint import load_resumable

        job = options.with_invitation(load_job(path), options.changed_keys)
        job, resume_path = choose_run(job, path, runs, options, write_output, is_generated=True)
        run = cls(job, resume_path, prepared, write_output, {})
        saved = load_resumable(resume_path, reads_files=False)[0].folder if resume_path else None
        may_be_split = prepared.sample or options.stages or options.bits or options.memory
        if is_split(job, saved) and may_be_split:
            return replace(run, serve_options=_serve_options(job))
        if prepared.sample is None or job.agents.local == 0 or job.engine.kind != "local":
            return run
        write_output(None, ["Loading the model. The first download can take several minutes."])
        texts = {"prompt": prepared.sample.prompt, "before": response_before(job, prepared)}
        write_output(None, _labelled(texts))
        return replace(run, texts=texts)

    def finish(self, run_folder: Path) -> dict[str, Any]:
        """Show the trained model's response, and return more fields for the JSON summary."""
        from coterie.launch.jobs.finetune import response_after

        texts = dict(self.texts)
        if texts and self.prepared.sample:
            texts["after"] = response_after(run_folder, self.prepared)
            texts["expected"] = self.prepared.sample.expected
        advice = f"Talk to the model with: coterie chat {shlex.quote(str(run_folder))}"
        if self.serve_options is not None:
            arguments = shlex.join([str(run_folder), *self.serve_options])
            advice = f"Serve the model with: coterie serve {arguments}"
        self.write_output(None, [*_labelled(texts), advice])
        return {"sample": texts} if texts else {}


def _serve_options(job: Job) -> list[str]:
    """Return the options that serve a model with the resources that have trained it."""
    options = {
        "--agents": None if job.agents.local == "auto" else job.agents.local,
        "--memory": job.agents.memory and f"{job.agents.memory / 1e9:g}GB",
        "--bits": getattr(job.task, "bits", None),
    }
    given = [text for name, value in options.items() if value for text in (name, str(value))]
    return [*given, "--invite"] if job.agents.remote else given


def _labelled(texts: Mapping[str, str]) -> list[str]:
    """Format each text as one short paragraph, without control characters.

    >>> _labelled({"prompt": "Two\\nlines\\x1b"})
    ['', 'prompt    Two lines', '']
    """
    lines = []
    for label, text in texts.items():
        line = " ".join(printable(text).split())
        short = line if len(line) <= MAX_SHOWN_CHARS else f"{line[:MAX_SHOWN_CHARS]} ..."
        lines += textwrap.wrap(f"{label:<10}{short}", 100, subsequent_indent=" " * 10)
    return ["", *lines, ""]
