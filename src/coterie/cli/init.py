"""The commands init and schema, which help to write job and cluster files."""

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
    """A kind of file that users write."""

    JOB = "job"
    CLUSTER = "cluster"


class InitKind(StrEnum):
    """A kind of task to begin with."""

    SUPERVISED = "supervised"
    REINFORCEMENT = "reinforcement"


def init(
    path: Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The file to write.")] = Path(
        "job.yaml"
    ),
    task: Annotated[
        str,
        typer.Option(
            metavar="MODULE[:MODEL]",
            help="The module, or its file, with model, train_set and test_set; written if missing.",
            show_default="my_task",
        ),
    ] = "",
    kind: Annotated[
        InitKind,
        typer.Option(
            help="Learn from data, or by acting in an environment; --task then names that."
        ),
    ] = (InitKind.SUPERVISED),
    overrides: Overrides = None,
    schema: Annotated[
        str, typer.Option(metavar="PATH", help="The schema file for editors to check it with.")
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Write a job file with comments and all keys, and a small task to begin with."""
    with command_output(as_json) as write_output:
        write = _write_agent if kind is InitKind.REINFORCEMENT else _write_supervised
        job, text = write(path, task, overrides or (), schema)
        job_data = job.model_dump(by_alias=True, mode="json")
        write_output(
            {"path": str(path), "job": job_data}, [f"{text} Start it with: coterie train {path}"]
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
        return job, f"Wrote {path}." + (f" {module} still needs {missing}." if missing else "")
    if task_template.is_needed(job.model_dump(by_alias=True, mode="json")["task"], module):
        module_path = task_template.write_module(path.parent, module, model, path.name)
        return job, f"Wrote {path}, and {module_path}, where your model and your data go."
    return job, f"Wrote {path}."


def _write_agent(path: Path, task: str, overrides: Sequence[str], schema: str) -> tuple[Job, str]:
    from coterie.config.task_template import write_agent_job

    job, module_path = write_agent_job(path, task, overrides, schema)
    addition = f", and {module_path}, where your environment goes" if module_path else ""
    return job, f"Wrote {path}{addition}."


def schema(
    file: Annotated[SchemaKind, typer.Argument(help="The kind of file.")] = (SchemaKind.JOB),
    as_json: AsJson = False,
) -> None:
    """Print the JSON Schema of job or cluster files, for editors."""
    with command_output(as_json) as write_output:
        from coterie.config.cluster import Cluster
        from coterie.config.job import Job
        from coterie.config.template import json_schema

        written = json_schema(Job if file is SchemaKind.JOB else Cluster)
        write_output(written, [json.dumps(written, indent=2)])
