"""Implements `coterie.finetune`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict, Unpack

from pydantic import Field, JsonValue, NonNegativeInt, PositiveFloat, PositiveInt

from coterie.config.chat_options import ColumnRole
from coterie.config.yaml_io import write_inline
from coterie.errors import JobError
from coterie.launch.display.joining import showing_in_python
from coterie.launch.display.output import write_lines
from coterie.launch.finetuning import Finetuning, ReadyJob, write_job
from coterie.launch.jobs.finetune_settings import FinetuneSettings
from coterie.launch.options import checked_options
from coterie.launch.result import RunResult
from coterie.launch.start.choose_trainer import launch
from coterie.llm.post_training.caller_functions import offering
from coterie.llm.training_data.chat_files import file_names, saved_records
from coterie.machine.console.terminal import outliving_terminal
from coterie.monitor.error_lines import print_error
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import EventCallback

DEFAULT_NAME = "finetuned"  # for data that has no file name


class Options(TypedDict, total=False):
    """The keyword arguments of `finetune`."""

    name: str
    epochs: PositiveFloat
    steps: PositiveInt
    guests: PositiveInt | str | Sequence[str]
    rounds: PositiveInt
    lora: PositiveInt
    full: bool
    full_modules: str | Sequence[str]
    batch: PositiveInt
    lr: PositiveFloat
    max_length: Annotated[int, Field(ge=2)]
    validation: Any
    encoding: str
    columns: Mapping[ColumnRole, str]
    label: str
    objective: Literal["classification", "regression"]
    keep: str | Sequence[str]
    ignore: str | Sequence[str]
    template_options: Mapping[str, JsonValue]
    system_prompt: str
    reward: Any
    reward_weights: Sequence[float]
    tools: Any
    call_timeout_s: PositiveFloat
    call_threads: PositiveInt
    teacher: Any
    teacher_bits: Literal[32, 16, 8, 4]
    group_size: PositiveInt
    max_new_tokens: PositiveInt
    temperature: PositiveFloat
    kl_penalty: Annotated[float, Field(ge=0)]
    skip_cut_off: bool
    seed: int
    bits: Literal[32, 16, 8, 4]
    compare: bool
    trust_remote_code: bool
    agents: NonNegativeInt
    stages: PositiveInt
    memory: str
    speeds: Annotated[Sequence[float], Field(min_length=1)]
    strategy: str
    exact: bool
    invite: bool
    share_data: bool
    keep_samples: bool
    backup_on: str
    encrypt: bool
    dashboard: bool
    overrides: Mapping[str, JsonValue]
    runs: str | Path
    resume: Any
    start_from: Any
    show: EventCallback


def finetune(model: Run, data: Any, **options: Unpack[Options]) -> RunResult:
    """Fine-tune a Hugging Face model, as `coterie finetune` does.

    The job file NAME.yaml is written into the working directory. Records that are in memory are
    saved beside it as JSON Lines, so that agents can read them and the run can be resumed.

    Args:
        model: A name on the Hugging Face Hub, a model folder, a PEFT adapter, or an earlier run
            or its result.
        data: A file, a list of files, a dataset on the Hub, a list of records, a `datasets.Dataset`
            or a `pandas.DataFrame`. A record is a text, a list of messages, or a dictionary in one
            of the forms that the command reads. With `guests`, it is None.
        **options: The keyword arguments below, and these options of the command: `name`, `epochs`,
            `steps`, `lora`, `full`, `batch`, `lr`, `max_length`, `seed`, `bits`, `teacher_bits`,
            `group_size`, `max_new_tokens`, `temperature`, `kl_penalty`, `skip_cut_off`,
            `trust_remote_code`, `agents`, `stages`, `memory`, `speeds`, `strategy`, `exact`,
            `invite`, `share_data`, `keep_samples`, `backup_on`, `encrypt`, `dashboard` and `runs`.
            An option that is None has its default.

    Keyword Args:
        validation: The fraction of the records to hold out, or records in any form of `data`.
        guests: The number or the names of guests who train on their own data.
        rounds: The number of rounds with `guests`.
        encoding: The encoding of files that are not in Unicode. By default it is detected.
        columns: Your own names for the parts of a record, such as `{"prompt": "ticket"}`.
        label: The column that an encoder or an encoder-decoder learns to predict.
        objective: Whether an encoder's labels are classes or numbers.
        keep: The conditions that a response must meet to be trained on, such as `"rating>=4"`.
        full_modules: The modules that are trained in full beside the adapter, such as `"lm_head"`.
        ignore: The fields that have no meaning for training.
        template_options: The options of the chat template, such as `{"enable_thinking": False}`.
        system_prompt: The system prompt of every conversation that has none, also after training.
        reward: A reward for GRPO, such as `"number"` or any callable, or a list of them. If a
            reward or a tool cannot be imported from a file, all of them run in this process.
        reward_weights: The factor of each reward in their sum.
        tools: The functions that the model may call while it responds.
        call_timeout_s: The time limit of one call of a reward or a tool.
        call_threads: The number of threads that call rewards and tools.
        teacher: The model to distil, in any form of `model`.
        compare: Whether the result is compared with its starting point, as it is by default.
        overrides: Other keys of the job, such as `{"task.lora.alpha": 32}`.
        resume: The result, folder or checkpoint to resume, or True for the newest run of `name`.
        start_from: The run of this model, or its result, from whose weights the new run starts.
        show: A function that is called with each event, instead of showing progress on the screen.

    Returns:
        The run's folder, exit code and summary. Pass it to `coterie.generate`. Check `exit_code`,
        because a run that fails or is interrupted after it has started also returns a result.

    Raises:
        JobError: If the model, a record or an option is invalid.
    """
    given = checked_options("coterie.finetune", options, Options)
    with offering(given.pop("reward", None), given.pop("tools", None)) as (rewards, tools):
        return _finetune(model, data, {**given, "rewards": rewards or None, "tools": tools or None})


def _finetune(model: Run, data: Any, given: dict[str, Any]) -> RunResult:
    runs = Path(given.pop("runs", DEFAULT_RUNS_FOLDER))
    show = given.pop("show", None)
    model = name_of_argument(model, "model")
    has_dashboard = given.pop("dashboard", False)
    if show is not None and has_dashboard:
        raise JobError("`show` replaces the screen and the dashboard. Remove one of the options.")
    write_output = write_lines if show is None else _write_warnings
    with ExitStack() as files:
        if not (names := file_names(data)) and not (data is None and "guests" in given):
            names = [str(files.enter_context(saved_records(data, "data")))]
            given.setdefault("name", DEFAULT_NAME)
        if held_out := file_names(given.get("validation")):
            given["validation"] = held_out[0]
            if len(held_out) > 1:
                given["overrides"] = {"task.validation": held_out, **given.get("overrides", {})}
        elif not isinstance(given.get("validation", 0), int | float):
            saved = saved_records(given["validation"], "validation")
            given["validation"] = files.enter_context(saved)
        settings = _settings(given)
        path, prepared = write_job(model, names, settings, runs, write_output)
    run = Finetuning.start(path, prepared, settings, runs, write_output)
    return _train(run, runs, show, has_dashboard, settings.invite)


def _settings(given: dict[str, Any]) -> FinetuneSettings:
    """Turn single values into lists, and Python objects into their names."""
    for key in given.keys() & {"keep", "ignore", "full_modules"}:
        given[key] = [given[key]] if isinstance(given[key], str) else [*given[key]]
    if (guests := given.get("guests")) is not None:
        given["guests"] = str(guests) if isinstance(guests, int | str) else ",".join(guests)
    if (teacher := given.get("teacher")) is not None:
        given["teacher"] = name_of_argument(teacher, "teacher")
    if (start := given.get("start_from")) is not None:
        given["start_from"] = name_of_argument(start, "start_from")
    if not isinstance(given.get("resume", False), bool):
        resumed = name_of_argument(given.pop("resume"), "resume", may_have_failed=True)
        given["resume_from"] = Path(resumed)
    keys = [f"{key}={write_inline(value)}" for key, value in given.pop("overrides", {}).items()]
    return FinetuneSettings(**given, changed_keys=keys)


@outliving_terminal()
def _train(
    run: ReadyJob, runs: Path, show: EventCallback | None, has_dashboard: bool, invite: bool | None
) -> RunResult:
    with showing_in_python(run.job, invite, show, has_dashboard) as on_event:
        if run.job.federation:
            from coterie.launch.federate import launch_federation

            result = launch_federation(run.job, False, runs, run.resume_path, on_event)
        else:
            result = launch(run.job, runs, run.resume_path, on_event, on_built=run.on_built)
    if result.exit_code == 0:
        return replace(result, summary={**result.summary, **run.finish(result.folder)})
    if argument := result.resume_argument:
        run.write_output(None, [f"to resume: coterie.finetune(..., {argument})"])
    if show is None and "error" in result.summary:
        print_error(str(result.summary["error"]))
    return result


def _write_warnings(value: Mapping[str, Any] | None, lines: Sequence[str]) -> None:
    for line in lines:
        if line.startswith(WARNING_PREFIX):
            print(line, file=sys.stderr)
