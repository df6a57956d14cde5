"""The `init`, `examples` and `schema` commands, which help to write job and cluster files."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Sequence
from difflib import get_close_matches
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.option_groups import expand_options
from coterie.cli.output import AsJson, Overrides, command_output
from coterie.cli.training.data_options import DataOptions
from coterie.errors import JobError
from coterie.launch.jobs.data_job import TABLE_SUFFIXES
from coterie.launch.jobs.job_file import job_name
from coterie.machine.console.shell_commands import shell_words

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.data.files.sources import DataSource

PACKAGE = Path(__file__).resolve().parents[2]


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
        "not exist. A table with `--label` needs no module.",
        show_default="my_task",
    ),
]


KindOption = Annotated[
    InitKind,
    typer.Option(
        metavar="|".join(InitKind),
        help="The kind of task. For reinforcement learning, `--task` names a Gymnasium "
        "environment or MODULE:CLASS, and defaults to CartPole.",
    ),
]


@expand_options(DataOptions)
def init(
    paths: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="JOB.yaml|DATA",
            help="The job file to write, or the data to write it for.",
            show_default="job.yaml",
        ),
    ] = None,
    task: TaskOption = "",
    data_options: DataOptions = DataOptions(),
    kind: KindOption = (InitKind.SUPERVISED),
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
        coterie init people.csv --label income
        coterie init digits.yaml --task digits_task --set batch=128
        coterie init pole.yaml --kind reinforcement
    """
    with command_output(as_json) as write_output:
        path, *others = paths or [Path("job.yaml")]
        data = _find_data(path, others, task, kind, data_options)
        if data is None:
            write = _write_agent if kind is InitKind.REINFORCEMENT else _write_supervised
            job, text = write(path, task, overrides or (), schema)
        else:
            path = path if task else Path(f"{job_name(data)}.yaml")
            job, text = _write_for_data(path, data, data_options, overrides or (), schema)
        job_data = job.model_dump(by_alias=True, mode="json")
        write_output(
            {"path": str(path), "job": job_data},
            [f"{text} Start training with: coterie train {shell_words(path)}"],
        )


def _find_data(
    path: Path, others: Sequence[Path], task: str, kind: InitKind, options: DataOptions
) -> DataSource | None:
    """Return the data that the argument or `--task` names, or None for a task in Python."""
    from coterie.data.files.sources import DataSource

    data = DataSource.of([task or path, *others])
    # A module often has the name of the folder with its data, so a folder needs its slash.
    is_named_as_data = task.endswith("/") or options.model or options.label
    is_module = bool(task) and data.is_dir() and not is_named_as_data
    if task and path.suffix.lower() in TABLE_SUFFIXES:
        raise JobError(f"{path} is a table, so it needs no --task. Remove --task.")
    if not options.is_data(data) or is_module:
        return None
    if kind is InitKind.REINFORCEMENT:
        raise JobError(f"Reinforcement learning needs an environment, not {data}. Remove --kind.")
    return data


def _write_for_data(
    path: Path, data: DataSource, options: DataOptions, overrides: Sequence[str], schema: str
) -> tuple[Job, str]:
    from coterie.config.template import write_values

    values, lines = options.job_values(data, path.parent, overrides)
    job = write_values(path, {"name": job_name(path), **values}, overrides, schema)
    return job, "\n".join([*lines, f"Wrote {path}."])


def _write_supervised(
    path: Path, task: str, overrides: Sequence[str], schema: str
) -> tuple[Job, str]:
    from coterie.config import template

    module, model = template.parse_task_option(task or "my_task")
    names = template.names_in_module(path.parent, module)
    metrics = ["accuracy"] if names is None or "accuracy" in names else []
    job = template.write_job(path, module, overrides, schema, model, metrics)
    if names is not None:
        missing = ", ".join(sorted({model, "train_set", "test_set"} - names))
        return job, f"Wrote {path}." + (
            f" {module} still needs to define {missing}." if missing else ""
        )
    if template.is_needed(job.model_dump(by_alias=True, mode="json")["task"], module):
        module_path = template.write_module(path.parent, module, model, path.name)
        return job, f"Wrote {path}, and {module_path} for your model and data."
    return job, f"Wrote {path}."


def _write_agent(path: Path, task: str, overrides: Sequence[str], schema: str) -> tuple[Job, str]:
    from coterie.config.template import write_agent_job

    job, module_path = write_agent_job(path, task, overrides, schema)
    addition = f", and {module_path} for your environment" if module_path else ""
    return job, f"Wrote {path}{addition}."


def schema(
    file: Annotated[
        SchemaKind,
        typer.Argument(
            metavar="|".join(SchemaKind), help="The kind of file whose schema is printed."
        ),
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


def shipped_folder(name: str) -> Path:
    """Find a bundled folder, which is inside the package in a wheel and at a checkout's root.

    >>> (shipped_folder("examples") / "01_digits").is_dir()
    True
    """
    return next((f for f in (PACKAGE / name, PACKAGE.parents[1] / name) if f.is_dir()), PACKAGE)


def examples(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]", help="The example to copy. Without a name, all examples are listed."
        ),
    ] = "",
    to: Annotated[
        Path, typer.Option(metavar="DIR", help="The folder to copy the example to.")
    ] = Path("examples"),
    as_json: AsJson = False,
) -> None:
    """List the bundled examples, or copy one and show how to run it.

    coterie examples digits
    """
    with command_output(as_json) as write_output:
        found = {path.stem: path for path in sorted(shipped_folder("examples").glob("[0-9]*"))}
        if not name:
            titles = {stem: _title(path) for stem, path in found.items()}
            lines = [f"{stem:<16}  {title}" for stem, title in titles.items()]
            write_output(titles, [*lines, "Copy one with: coterie examples NAME"])
            return
        source = _find(name, found)
        target, commands = _copy(source, to), _commands(source)
        others = {other for other in found if f"examples/{other}/" in " ".join(commands)}
        for other in sorted(others - {source.stem}):  # Its commands need their files.
            if not (to / other).exists():
                _copy(found[other], to)
        command = commands[0].replace("examples/", f"{to.as_posix()}/")
        write_output(
            {"path": str(target), "command": command},
            [f"Copied {target}. Start it with: {command}"],
        )


def _find(name: str, found: dict[str, Path]) -> Path:
    """Find an example by its name, with or without its number."""
    by_name = {key: path for stem, path in found.items() for key in (stem, *stem.split("_", 1))}
    if (path := by_name.get(Path(name).stem)) is not None:
        return path
    similar = get_close_matches(name, by_name, n=1)
    hint = f"Did you mean {similar[0]}?" if similar else f"Choose one of {', '.join(found)}."
    raise JobError(f"There is no example named {name!r}. {hint}")


def _copy(source: Path, folder: Path) -> Path:
    target = folder / source.name
    if target.exists():
        raise JobError(f"{target} already exists. Move it, or choose another folder with --to.")
    folder.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    else:
        shutil.copyfile(source, target)
    return target


def _title(path: Path) -> str:
    """Return the first line of an example."""
    return _text(path).partition("\n")[0].strip('#" ').removesuffix(":")


def _commands(path: Path) -> list[str]:
    """Return the commands that an example's introduction lists."""
    text = _text(path).replace("\\\n#", "")
    lines = re.findall(r"^(?:#\s+)?((?:coterie|python) .*examples/.*)", text, re.MULTILINE)
    return [" ".join(line.partition("  #")[0].split()) for line in lines]


def _text(path: Path) -> str:
    """Read an example's file, or the README or first YAML file of an example folder."""
    file = next(iter([*path.glob("README.md"), *sorted(path.glob("*.yaml"))]), path)
    return file.read_text(encoding="utf-8")
