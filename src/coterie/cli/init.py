"""The `init` and `schema` commands, which help to write job and cluster files."""

from __future__ import annotations

import json
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import AsJson, Overrides, command_output

if TYPE_CHECKING:
    from coterie.config.job import Job


class SchemaKind(StrEnum):
    JOB = "job"
    CLUSTER = "cluster"


class InitKind(StrEnum):
    SUPERVISED = "supervised"
    REINFORCEMENT = "reinforcement"


TaskOption = Annotated[
    str,
    typer.Option(
        metavar="MODULE[:MODEL]",
        help="The module or file that defines `model`, `train_set` and `test_set`. Write "
        "`nets:Small` if the model has another name. The module is created if it does "
        "not exist.",
        show_default="my_task",
    ),
]


def init(
    path: Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The job file to write.")] = Path(
        "job.yaml"
    ),
    task: TaskOption = "",
    kind: Annotated[
        InitKind,
        typer.Option(
            help="The kind of task. For reinforcement learning, `--task` names a Gymnasium "
            "environment or MODULE:CLASS, and defaults to CartPole."
        ),
    ] = (InitKind.SUPERVISED),
    overrides: Overrides = None,
    schema: Annotated[
        str,
        typer.Option(
            metavar="PATH",
            help="Add a first line that tells editors to validate the job with this file, which "
            "`coterie schema` prints.",
        ),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Write a job file and a small task to start from.

    The task runs as it is, and its comments show where your model and data go. Existing files are
    never overwritten.

        coterie init
        coterie init digits.yaml --task digits_task --set batch=128
        coterie init pole.yaml --kind reinforcement
    """
    with command_output(as_json) as write_output:
        write = _write_agent if kind is InitKind.REINFORCEMENT else _write_supervised
        job, text = write(path, task, overrides or (), schema)
        job_data = job.model_dump(by_alias=True, mode="json")
        write_output(
            {"path": str(path), "job": job_data},
            [f"{text} Start training with: coterie train {path}"],
        )


def _write_supervised(
    path: Path, task: str, overrides: Sequence[str], schema: str
) -> tuple[Job, str]:
    from coterie.config import task_template
    from coterie.config.template import write_job

    module, model = task_template.parse_task_option(task or "my_task")
    names = task_template.names_in_module(path.parent, module)
    metrics = ["accuracy"] if names is None or "accuracy" in names else []
    job = write_job(path, module, overrides, schema, model, metrics)
    if names is not None:
        missing = ", ".join(sorted({model, "train_set", "test_set"} - names))
        return job, f"Wrote {path}." + (
            f" {module} still needs to define {missing}." if missing else ""
        )
    if task_template.is_needed(job.model_dump(by_alias=True, mode="json")["task"], module):
        module_path = task_template.write_module(path.parent, module, model, path.name)
        return job, f"Wrote {path}, and {module_path} for your model and data."
    return job, f"Wrote {path}."


def _write_agent(path: Path, task: str, overrides: Sequence[str], schema: str) -> tuple[Job, str]:
    from coterie.config.task_template import write_agent_job

    job, module_path = write_agent_job(path, task, overrides, schema)
    addition = f", and {module_path} for your environment" if module_path else ""
    return job, f"Wrote {path}{addition}."


def schema(
    file: Annotated[
        SchemaKind, typer.Argument(help="The kind of file whose schema is printed.")
    ] = (SchemaKind.JOB),
    as_json: AsJson = False,
) -> None:
    """Print the JSON Schema of job or cluster files, for editors.

    coterie schema > job.schema.json
    """
    with command_output(as_json) as write_output:
        from coterie.config.cluster import Cluster
        from coterie.config.job import Job
        from coterie.config.template import json_schema

        written = json_schema(Job if file is SchemaKind.JOB else Cluster)
        write_output(written, [json.dumps(written, indent=2)])
