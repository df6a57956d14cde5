"""The `finetune` command, which writes and runs the job that fine-tunes a pretrained model."""

from __future__ import annotations

import gc
import os
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.machines.machine_options import use_device
from coterie.cli.option_groups import MAX_LENGTH_FLAGS, SYSTEM_PROMPT_FLAGS, expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    Encoding,
    EngineOverrides,
    RunsFolder,
    WriteOutput,
    command_output,
    parse_overrides,
)
from coterie.cli.training.objective_options import ObjectiveOptions
from coterie.cli.training.train import (
    FederateFlags,
    LearnOptions,
    Steps,
    federate_and_exit,
    launch_and_exit,
)
from coterie.launch.display.joining import inviting_before_job
from coterie.launch.display.screens import showing_run
from coterie.launch.finetuning import Finetuning, write_job
from coterie.launch.jobs.data_job import Objective
from coterie.launch.jobs.finetune_settings import FinetuneSettings, parse_columns
from coterie.launch.start.command_clock import timing_command
from coterie.launch.start.early_imports import fork_server_for_options, split_standby
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.dependencies.torch_import import rare_collections
from coterie.machine.host.keep_awake import keep_awake
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import printable

if TYPE_CHECKING:
    from coterie.launch.jobs.finetune import FinetuningJob
    from coterie.launch.jobs.task_job import TaskJob

PEEKED_BYTES = 1 << 16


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
    steps: Steps = None
    lora: Annotated[
        int | None,
        typer.Option(
            metavar="RANK",
            min=1,
            help="The rank of the LoRA adapter. Defaults to that of an earlier adapter, or else to "
            "8, or 4 with rewards or a teacher.",
        ),
    ] = None
    full: Annotated[
        bool, typer.Option("--full", help="Train all weights instead of a LoRA adapter.")
    ] = False
    full_modules: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME,...",
            help="Train these modules in full beside the adapter, such as `lm_head,embed_tokens`.",
        ),
    ] = None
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
            *MAX_LENGTH_FLAGS,
            metavar="N",
            min=2,
            help="Truncate conversations, and split texts, after N tokens. By default, every "
            "conversation has to fit the model's context.",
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
    encoding: Encoding = ""
    columns: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PART=NAME,...",
            help="Your own names for the parts of a record, which are prompt, response, context, "
            "system, messages, tools, text, chosen and rejected.",
        ),
    ] = None
    label: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="The column that an encoder or an encoder-decoder learns to predict.",
        ),
    ] = None
    objective: Annotated[
        Objective | None,
        typer.Option(metavar="KIND", help="Train an encoder for `classification` or `regression`."),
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
    system_prompt: Annotated[
        str | None,
        typer.Option(
            *SYSTEM_PROMPT_FLAGS,
            metavar="TEXT",
            help="The system prompt of every conversation that has none. The trained model and its "
            "exports keep it.",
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
    guests: Annotated[
        str | None,
        typer.Option(
            metavar="N|NAME,...",
            help="Train with guests who keep their data, instead of on DATA.",
        ),
    ] = None
    rounds: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="With guests, stop after N rounds. Defaults to 10."),
    ] = None
    compare: Annotated[
        bool,
        typer.Option(
            "--compare/--no-compare",
            help="End with a comparison of the result and its starting point on held-out records.",
        ),
    ] = True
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
    changed_keys: EngineOverrides = None

    def settings(self) -> FinetuneSettings:
        from coterie.config.overrides import with_overrides

        values = vars(self) | vars(super().settings())
        values["changed_keys"] = [*self.ray_overrides(), *parse_overrides(self.changed_keys or ())]
        values["columns"] = parse_columns(self.columns or [])
        values["template_options"] = with_overrides(
            {}, self.template_options or (), "--template-option"
        )
        return FinetuneSettings(**{f.name: values[f.name] for f in fields(FinetuneSettings)})

    def early_processes(self, data: list[str]) -> AbstractContextManager[object]:
        """Start the processes that the run will probably need. A wrong guess only costs time."""
        if self.dry_run or self.guests or not data or "ray" in (self.changed_keys or ()):
            return nullcontext()
        has_pairs = "chosen" in "".join(self.columns or ()) or _may_hold_pairs(data[0])
        if self.stages or self.bits or self.rewards or self.teacher or has_pairs:
            # A stage with a limit must not hold libraries that it may not need.
            return split_standby(0 if self.memory else self.agents)
        return fork_server_for_options("language_model", self.agents, self.invite)


def _may_hold_pairs(name: str) -> bool:
    """Look for the fields of DPO at the start of a file, and at its end, where Parquet has them."""
    with suppress(OSError, ValueError):
        if os.path.isfile(name):  # Reading a pipe would take data from it.
            with open(name, "rb") as file:
                start = file.read(PEEKED_BYTES)
                file.seek(max(0, os.path.getsize(name) - PEEKED_BYTES))
                return any(
                    b"chosen" in part and b"rejected" in part for part in (start, file.read())
                )
    return False


@outliving_terminal()
@expand_options(FinetuneOptions)
def finetune(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="A name on the Hugging Face Hub, a model or adapter folder, or an earlier run of "
            "a language model.",
        ),
    ],
    data: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="DATA...",
            help="JSONL, JSON, CSV, Excel, Parquet or text files, which may be compressed, "
            "hf://datasets/OWNER/NAME, or a folder of images.",
        ),
    ] = None,
    *,
    options: FinetuneOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Fine-tune a language model, classifier, translator or detector.

    Records may hold `messages`, ShareGPT's `conversations`, Alpaca's `instruction` and `output`,
    `prompt` and `completion`, `question` and `answer`, or `text`. Records with `chosen` and
    `rejected` are trained with DPO. With `--reward` or `--teacher`, the model responds to the
    records' prompts itself. An encoder or an encoder-decoder learns a `--label` for each text, and
    a detector learns from a folder in COCO's format.

    The command writes the job file NAME.yaml, which shows the defaults, and trains it. For a gated
    model, set the variable `HF_TOKEN`.

        coterie finetune HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl
        coterie finetune models/base faq.csv --full --epochs 2
        coterie finetune models/base problems.jsonl --reward number
        coterie finetune google-t5/t5-small pairs.csv --label german
    """
    data = data or []
    with command_output(as_json) as write_output, timing_command(), ExitStack() as stack:
        use_device(options.device)
        stack.enter_context(options.early_processes(data))
        stack.enter_context(keep_awake())
        if options.dry_run:
            options.check_dry_run()
        settings = options.settings()
        # A run that is continued must keep its examples and its starting point.
        written = replace(settings, resume=options.resume or options.continues)
        # An earlier run, guests and the user's own code can each change the printed command.
        is_resumed = written.resume or options.resume_from
        if options.invite and data and not (is_resumed or options.guests or options.rewards):
            changed_keys = settings.changed_keys or ()
            stack.enter_context(
                inviting_before_job(options.listen, changed_keys, write_output, "language_model")
            )
        if settings.label:
            from coterie.data.tables.kept_tables import keeping_tables

            stack.enter_context(keeping_tables())
        with rare_collections():
            path, prepared = write_job(model, data, written, runs, write_output, options.dry_run)
            gc.freeze()  # The next collection would scan all imported modules.
        if options.dry_run:
            _show_dry_run(path, prepared, write_output)
            return
        choose_run = partial(options.resume_or_exit, write_output=write_output)
        run = Finetuning.start(path, prepared, settings, runs, write_output, choose_run)
        options.check_device(run.job)
        run.job = options.with_keys(run.job)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        if run.job.federation:
            flags = FederateFlags(invite=bool(options.invite))
            federate_and_exit(run.job, flags, runs, run.resume_path, screen, write_output)
            return
        launching = {"runs": runs, "resume": run.resume_path, "on_built": run.on_built}
        launch_and_exit(run.job, launching, screen, write_output, run.finish, options.invite)


def _show_dry_run(path: Path, prepared: FinetuningJob | TaskJob, write_output: WriteOutput) -> None:
    """Show an example, and the warnings that the run would otherwise show."""
    from coterie.launch.jobs.finetune import FinetuningJob
    from coterie.llm.training_data.example_text import example_lines

    if not isinstance(prepared, FinetuningJob) or "federation" in prepared.values:
        write_output({"job": str(path)}, [])
        return
    heading = "This is the first example. Only the lines marked TRAINED count towards the loss."
    if prepared.values["task"].keys() & {"grpo", "distillation"}:
        heading = (
            "This is the first prompt, as the model gets it. Only responses to it are trained on."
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
