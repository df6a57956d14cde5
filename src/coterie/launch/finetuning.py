"""The steps that `coterie finetune` and `coterie.finetune` take before and after the run."""

from __future__ import annotations

import importlib
import re
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import needs_caller
from coterie.config.overrides import with_overrides
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord, following
from coterie.errors import CoterieError, JobError, quoted
from coterie.launch.display.output import WriteOutput
from coterie.launch.evaluation.closing import Closing, closing_report, withhold_if_worse
from coterie.launch.jobs import earlier_run
from coterie.launch.jobs.finetune_settings import FinetuneSettings
from coterie.launch.jobs.inherited_job import inherited_job
from coterie.launch.jobs.job_file import job_name, write_numbered_job
from coterie.launch.start.starting_point import StartingPoint
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.outperformed import base_model_remedy, outperformed_step
from coterie.runs.checkpoints.stored_weights import BEST
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.log import events
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import printable
from coterie.runs.recorder import RunRecorder

if TYPE_CHECKING:
    from torch import nn

    from coterie.config.job import Job
    from coterie.data.files.sources import DataSource
    from coterie.launch.evaluation.probes import Probe
    from coterie.launch.jobs.finetune import FinetuningJob
    from coterie.launch.jobs.task_job import TaskJob
    from coterie.runs.folder.job_runs import JobRuns
    from coterie.training.learner import ModelLearner

MAX_SHOWN_CHARS = 300
_EVALUATE = "To compare the two models, run: coterie evaluate MODEL RUN FILE"


def write_job(
    model: str,
    data: Sequence[str | Path],
    settings: FinetuneSettings,
    runs: Path,
    write_output: WriteOutput,
    is_dry_run: bool = False,
) -> tuple[Path, FinetuningJob | TaskJob]:
    """Check the model and the data, and write the job file into the working directory."""
    from coterie.config.installed import require_package
    from coterie.data.files.sources import DataSource
    from coterie.launch.jobs.finetune import federated_job, finetuning_job, names_in_job
    from coterie.launch.jobs.model_kind import check_purpose, find_kind
    from coterie.launch.jobs.post_training_job import check_functions

    settings.check_data(bool(data))
    model, parent = _starting_model(model, settings, runs)
    source = DataSource.of(data) if data else None
    task = settings.task(model, names_in_job(source) if source else "")
    overrides = settings.overrides()
    for package in ("transformers", *([] if settings.full else ["peft"])):
        require_package(package, "coterie finetune")
    name = job_name(Path(f"{source.stem}.yaml")) if source else "federated"
    resumed = _resumed_folders(settings, runs, with_overrides({"name": name}, overrides)["name"])
    start = earlier_run.earlier_start(model, settings, runs, resumed)
    if not (start or settings.resume or settings.resume_from or parent):
        check_purpose(model, bool(settings.objective))
    if start:
        task |= start.start_keys(settings)
        write_output(None, start.describe("starting point"))
    elif found := find_kind(model):
        from coterie.launch.jobs.task_job import task_job

        other = task_job(model, *found, source, settings, is_dry_run)
        if parent is not None:
            values, lines = inherited_job(other.values, parent, keeps_training=True)
            other = replace(other, values=values, description=lines)
        path = write_numbered_job(other.values, overrides)
        write_output(None, [*other.description, f"The job is in {path}. {_how_to_change(path)}"])
        return path, other
    if parent is not None:
        raise JobError(f"{parent.folder} has not trained a language model. Remove --from.")
    if settings.label or settings.objective:
        raise JobError(
            "A language model takes neither --label nor --objective. Name its data with "
            "--columns prompt=NAME,response=NAME."
        )
    if teacher := earlier_run.earlier_teacher(settings, runs, resumed):
        task["distillation"] |= teacher.teacher_keys(settings.teacher_bits)
        write_output(None, teacher.describe("teacher") + teacher.teacher_warning(settings))
    source = _name_splits(task, source, write_output)
    if source:
        # The samples that the command shows and scores have to be those that the run holds out.
        with following(_split_before(start, resumed)):
            prepared = finetuning_job(name, task, overrides, partial(_resumed_task, settings, runs))
    else:
        prepared = federated_job(name, task, overrides)
    if start and start.source:
        from coterie.launch.jobs.changed_precision import precision_warning

        prepared.description.extend(precision_warning(prepared.spec, start))
    # A run loads the functions as it starts, and they may be slow to import.
    trial, checked = check_functions(prepared.spec, Path.cwd()) if is_dry_run else ([], None)
    if checked is not None:
        prepared = replace(prepared, example=checked.example, notes=checked.notes)
    if not prepared.spec.objective:
        prepared.values["task"]["evaluate_start"] = settings.compare
    path = write_numbered_job(prepared.values, overrides)
    advice = _how_to_change(path, "train" if source else "federate")
    if prepared.spec.online and needs_caller(prepared.spec.online.functions):
        advice = "Only coterie.finetune can run it, because it uses functions of this program."
    write_output(None, [*prepared.description, *trial, f"The job is in {path}. {advice}"])
    if prepared.sample and not is_dry_run:  # Later, collections of garbage would slow this down.
        importlib.import_module("peft" if prepared.spec.lora else "transformers.modeling_utils")
    return path, prepared


def _name_splits(
    task: dict[str, Any], source: DataSource | None, write_output: WriteOutput
) -> DataSource | None:
    """Write the training and validation files into a task, and return the training data."""
    from coterie.data.files.dataset_folder import folder_splits
    from coterie.data.files.sources import DataSource
    from coterie.launch.jobs.finetune import names_in_job

    in_folder = None
    if source:
        source, in_folder, lines = folder_splits(source)
        task["train"] = names_in_job(source)
        write_output(None, lines)
    if isinstance(task.get("validation"), str):
        task["validation"] = names_in_job(DataSource.of(task["validation"]))
    elif "validation" not in task and source and (held_out := in_folder or source.held_out_split()):
        task["validation"] = names_in_job(held_out)
    return source


def _split_before(
    start: earlier_run.EarlierModel | None, resumed: Sequence[Path]
) -> SplitRecord | None:
    """Return the record of the run that the job resumes or starts from."""
    from coterie.launch.start.earlier_split import split_of_run

    if start and start.source and start.source.is_run:
        return split_of_run(start.source.path)
    return next(filter(None, (SplitRecord.read(folder / SPLIT_FILE) for folder in resumed)), None)


def _starting_model(
    model: str, settings: FinetuneSettings, runs: Path
) -> tuple[str, StartingPoint | None]:
    """Return the model to load, and the run of `--from` unless that run is this model."""
    if settings.start_from is None:
        return model, None
    start = StartingPoint.find(settings.start_from, runs)
    before = start.job
    base = before and before.base_model
    if before and base:
        is_same_folder = Path(model).resolve() == Path(before.root, base.name).resolve()
        if not (is_same_folder or model in (base.name, settings.start_from)):
            raise JobError(f"{start.folder} has fine-tuned {base.name}. Name that model instead.")
    if not (before and isinstance(before.task, LanguageModelSpec)):
        return model, start
    if start.step != BEST:
        raise JobError("A language model starts from its best weights. Give --from the run.")
    return start.path, None


def _how_to_change(path: Path, command: str = "train") -> str:
    return f"To change it, edit the file and run: coterie {command} {shell_words(path)}"


def _resumed_folders(settings: FinetuneSettings, runs: Path, name: str) -> list[Path]:
    """Return the folders of the runs that the command may resume, starting with the newest."""
    if (path := settings.resume_from) is not None:
        return [path, *path.resolve().parents[:2]]
    numbered = re.compile(rf"{re.escape(str(name))}(?:-(\d+))?")
    found = (numbered.fullmatch(each.name) for each in runs.glob("*") if settings.resume)
    numbers = {runs / match[0]: int(match[1] or 0) for match in found if match}
    return sorted(numbers, key=numbers.__getitem__, reverse=True)


def _resumed_task(settings: FinetuneSettings, runs: Path, job: Job) -> LanguageModelSpec | None:
    """Return the `task` section of the run that is resumed, which must keep its examples."""
    from coterie.config.job import load_job
    from coterie.runs.folder.job_runs import JobRuns

    own = JobRuns(job, Path(f"{job.name}.yaml"), runs, is_generated=True)
    with suppress(JobError):  # The start of the run reports that there is nothing to resume.
        path = own.resume_path(settings.resume, settings.resume_from)
        for folder in (path, *path.resolve().parents[:2]) if path else ():
            if (folder / "job.yaml").is_file():
                task = load_job(folder / "job.yaml").task
                return task if isinstance(task, LanguageModelSpec) else None
    return None


def with_resumed_rate(job: Job, settings: FinetuneSettings, resume_path: Path | None) -> Job:
    """Give a resumed job its run's optimizer, except for the settings that the command names."""
    from coterie.config.job import parse_job
    from coterie.runs.changed_settings import job_of
    from coterie.runs.checkpoints.checkpoint import load_resumable

    if resume_path is None:
        return job
    before = job_of(load_resumable(resume_path, reads_files=False)[0].meta)
    if before is None or before.optimizer is None:
        return job
    values = job.model_dump(by_alias=True) | {
        "optimizer": before.optimizer.model_dump(by_alias=True)
    }
    given = [each for each in settings.overrides() if each.strip().startswith("optimizer")]
    optimizer = parse_job(with_overrides(values, given)).optimizer
    return job.model_copy(update={"optimizer": optimizer})


@dataclass
class ReadyJob:
    """A job that is ready to run."""

    job: Job
    resume_path: Path | None
    write_output: WriteOutput

    def on_built(self, learner: ModelLearner) -> None:
        """Receive the model that is about to train in this process."""

    def finish(self, run_folder: Path) -> dict[str, Any]:
        """Say how to use the result, and return more fields for the JSON summary."""
        command = f"coterie export {shell_words(run_folder)} --to huggingface"
        self.write_output(None, [f"Export the model with: {command}"])
        return {}


@dataclass
class Finetuning(ReadyJob):
    """The job of a language model, and the comparison of its result with its starting point."""

    prepared: FinetuningJob
    compares: bool
    before: Probe | None = None  # unless the run itself evaluates its start, or is too large
    serve_options: list[str] | None = None  # for a model that is split
    reuses_model: bool = False  # whether the comparison uses the one that this process trains
    own: nn.Module | None = None  # that model, once it is built

    @classmethod
    def start(
        cls,
        path: Path,
        prepared: FinetuningJob | TaskJob,
        settings: FinetuneSettings,
        runs: Path,
        write_output: WriteOutput,
        choose_run: Callable[[JobRuns, Path | None], Path | None] = lambda _, given: given,
    ) -> ReadyJob:
        """Load the job file, and show the base model's response unless `on_built` will."""
        from coterie.config.job import load_job
        from coterie.launch.evaluation.probes import can_reuse_model
        from coterie.launch.jobs.finetune import FinetuningJob
        from coterie.runs.checkpoints.checkpoint import load_resumable
        from coterie.runs.folder.job_runs import JobRuns
        from coterie.split.run.choice import is_split
        from coterie.split.run.optimizer_bits import pin_optimizer_bits

        job = settings.with_invitation(load_job(path), settings.changed_keys)
        own = JobRuns(job, path, runs, is_generated=True)
        resume_path = choose_run(own, own.resume_path(settings.resume, settings.resume_from))
        job = own.recorded(resume_path, settings.is_named)
        job = settings.with_earlier_invitation(job, resume_path, settings.changed_keys)
        job = with_resumed_rate(job, settings, resume_path)
        if not isinstance(prepared, FinetuningJob):
            return ReadyJob(job, resume_path, write_output)
        run = cls(job, resume_path, write_output, prepared, settings.compare)
        if job.federation:
            return replace(run, compares=False)
        saved = load_resumable(resume_path, reads_files=False)[0].folder if resume_path else None
        may_be_split = prepared.sample or settings.stages or settings.bits or settings.memory
        assert job.task is not None
        planned = job.task.model_copy(update={"longest_tokens": prepared.spec.longest_tokens})
        pinned = pin_optimizer_bits(job.model_copy(update={"task": planned}), saved)
        if is_split(pinned, saved) and may_be_split:
            return replace(run, serve_options=_serve_options(job))
        is_here = job.agents.local != 0 and job.engine.kind == "local"
        if prepared.sample is None or not (settings.compare and is_here):
            return run
        write_output(None, ["Loading the model. The first download can take several minutes."])
        run.reuses_model = can_reuse_model(job)
        if not run.reuses_model:
            run._show_start()
        return run

    def on_built(self, learner: ModelLearner) -> None:
        """Show the response of the model that is about to train in this process, if it suits."""
        if self.reuses_model:
            self.own = learner.model
            self._show_start()

    def _show_start(self) -> None:
        from coterie.launch.evaluation.probes import probe_start

        assert self.prepared.sample is not None
        # The agents evaluate an adapter's start, but cannot keep a whole model's initial weights.
        prepared = replace(self.prepared, held_out=()) if self.prepared.spec.lora else self.prepared
        self.before = probe_start(self.job, prepared, self.own)
        texts = {"prompt": self.prepared.sample.prompt, "before": self.before.response}
        self.write_output(None, _labelled(texts))

    def finish(self, run_folder: Path) -> dict[str, Any]:
        """Show the comparison, and return more fields for the JSON summary."""
        fields: dict[str, Any] = {}
        lines = [""]
        try:
            if self.compares:
                fields, lines = self._compare(run_folder)
        except Exception as error:
            is_verdict = not self.prepared.spec.lora and self.before and self.before.losses
            if is_verdict and not outperformed_step(run_folder / BEST_FILE):
                raise _unverified(error, run_folder) from error
            lines.append(_failure_warning(error))
        advice = f"Talk to the model with: coterie chat {shell_words(run_folder)}"
        if self.serve_options is not None:
            arguments = shell_words(run_folder, *self.serve_options)
            advice = f"Serve the model with: coterie serve {arguments}"
        if step := outperformed_step(run_folder / BEST_FILE):
            advice = base_model_remedy(step)
        self.write_output(None, [*lines, advice])
        return fields

    def _compare(self, run_folder: Path) -> tuple[dict[str, Any], list[str]]:
        from coterie.launch.evaluation.probes import probe_result, probe_start

        fields: dict[str, Any] = {}
        lines = [""]
        closing = None
        if self.before and (sample := self.prepared.sample):
            began_s = time.monotonic()
            prepared = self.prepared
            if not self.before.losses and Closing.logged(run_folder):
                prepared = replace(prepared, held_out=())
            elif prepared.spec.lora:  # The best weights were scored before this command.
                self.before = probe_start(self.job, prepared)
            after = probe_result(run_folder, prepared, self.job.root, self.own)
            with (
                suppress(CoterieError, OSError),
                exclusive_use(run_folder),
                RunRecorder(run_folder) as run,
            ):
                run.log(events.Compared(seconds=time.monotonic() - began_s))
            texts = {"before": self.before.response, "after": after.response}
            fields["sample"] = {"prompt": sample.prompt, **texts, "expected": sample.expected}
            lines = _labelled(fields["sample"])
            if self.before.losses and after.losses:
                closing = Closing(self.before.losses, after.losses, len(after.losses))
                lines = [*withhold_if_worse(closing, run_folder), *lines]
        more, report = closing_report(self.prepared.spec, self.job.root, run_folder, closing)
        return fields | more, [*lines, *report, ""]


def show_logged_comparison(job: Job, write_output: WriteOutput, run_folder: Path) -> dict[str, Any]:
    """End the run of a job file with its comparison, and return fields for the JSON summary."""
    assert isinstance(job.task, LanguageModelSpec)
    closing = _measure_if_unlogged(job, run_folder)
    try:
        fields, lines = closing_report(job.task, job.root, run_folder, closing)
        lines = [*withhold_if_worse(closing, run_folder)[1:], *lines] if closing else lines
    except Exception as error:  # The run is complete, so nothing may make it look failed.
        fields, lines = {}, [_failure_warning(error)]
    write_output(None, ["", *lines])
    return fields


def _measure_if_unlogged(job: Job, run_folder: Path) -> Closing | None:
    """Compare the models here if this machine's agents could keep no copy of the initial one."""
    spec = job.task
    assert isinstance(spec, LanguageModelSpec)
    is_here = job.agents.local != 0 and job.engine.kind == "local"
    if spec.lora or not spec.evaluates_start or job.federation or job.agents.in_pool or not is_here:
        return None
    if spec.validation == 0 or not (run_folder / BEST_FILE).exists() or Closing.logged(run_folder):
        return None
    from coterie.launch.evaluation.probes import measure_closing

    try:
        return measure_closing(job, run_folder)
    except Exception as error:
        raise _unverified(error, run_folder) from error


def _unverified(error: Exception, run_folder: Path) -> CoterieError:
    """Return the error for a run of all weights, which only the comparison checks for harm."""
    return CoterieError(
        f"Training is complete, but the model in {run_folder} may be worse than its starting "
        f"point, because their comparison has failed ({printable(quoted(error)).rstrip('.')}). "
        f"{_EVALUATE}"
    )


def _failure_warning(error: Exception) -> str:
    problem = printable(quoted(error)).rstrip(".")
    return f"{WARNING_PREFIX}The comparison has failed ({problem}). {_EVALUATE}"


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
