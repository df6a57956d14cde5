"""Writes the job file of `coterie init`, and the JSON Schemas for editors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from coterie.config.job import Job, parse_job
from coterie.config.overrides import with_overrides
from coterie.config.yaml_io import read_yaml, write_inline
from coterie.errors import CoterieError, JobError

SCHEMA_DIALECT = "https://json-schema.org/draft/2020-12/schema"
HEADER = """\
# Start this job with: coterie train {name}
# The manual lists all other keys in reference/job-keys.md, and so does `coterie schema`."""
COMMENTS = {
    "task": "Code is named as module:function.",
    "batch": "The global batch size, which is split among the agents.",
    "until": "Stop at the first limit: epochs, steps, minutes or a metric.",
}


def json_schema(model: type[BaseModel]) -> dict[str, Any]:
    """Return the JSON Schema of a file's model.

    >>> json_schema(Job)["required"]
    ['name', 'batch', 'until']
    """
    schema = {"$schema": SCHEMA_DIALECT, **model.model_json_schema()}
    schema["patternProperties"] = {"^x-": {}}  # may hold anchors
    document: dict[str, Any] = _without_examples(schema)
    return document


def write_job(
    path: Path,
    module: str,
    overrides: Sequence[str],
    editor_schema: str,
    model: str = "model",
    metrics: Sequence[str] = (),
) -> Job:
    """Write a job file for the supervised task in a module, and return the job.

    The module must define the model, `train_set`, `test_set` and the metrics, unless overrides such
    as `task.model=nets:small` name others. Raises JobError if the job is invalid or the file
    exists.
    """
    values: dict[str, Any] = {
        "name": path.stem,
        "task": {
            "model": f"{module}:{model}",
            "train": f"{module}:train_set",
            "test": f"{module}:test_set",
            **({"metrics": {name: f"{module}:{name}" for name in metrics}} if metrics else {}),
        },
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": 1e-3}},
        "batch": 64,
        "until": {"epochs": 10},
    }
    return write_values(path, values, overrides, editor_schema)


def write_values(
    path: Path, values: dict[str, Any], overrides: Sequence[str], editor_schema: str
) -> Job:
    """Write a job file with these values and overrides, and return the job.

    Raises JobError if the job is invalid or the file exists.
    """
    values = with_overrides(values, overrides)
    source = " with --set ".join((str(path), *overrides))
    parse_job(values, source)  # Check first, so that errors refer to the values.
    text = job_text(path.name, values, editor_schema)
    _write_new(path, text)
    return parse_job(read_yaml(text, str(path)), str(path))


def job_text(name: str, values: Mapping[str, Any], editor_schema: str = "") -> str:
    """Format the given keys as a job file. The task and the agents get one line per key.

    >>> print(job_text("job.yaml", {"batch": 64}).splitlines()[-1])
    batch: 64  # The global batch size, which is split among the agents.
    """
    lines = [f"# yaml-language-server: $schema={editor_schema}"] if editor_schema else []
    lines += [HEADER.format(name=name), ""]
    for key, value in values.items():
        comment = f"  # {COMMENTS[key]}" if key in COMMENTS else ""
        if key in ("task", "agents") and isinstance(value, Mapping) and value:
            lines += [f"{key}:{comment}", *(f"  {k}: {write_inline(v)}" for k, v in value.items())]
        else:
            lines.append(f"{key}: {write_inline(value)}{comment}")
    return "\n".join(lines) + "\n"


def _write_new(path: Path, text: str) -> None:
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise JobError(f"{path} already exists. Choose another name, or remove the file.") from None
    except OSError as error:
        raise CoterieError(
            f"Cannot write {path}: {error.strerror or error}. Choose another path."
        ) from error


def _without_examples(part: Any) -> Any:
    """Remove the doctests from a schema's descriptions."""
    if isinstance(part, list):
        return [_without_examples(item) for item in part]
    if not isinstance(part, dict):
        return part
    cleaned = {key: _without_examples(value) for key, value in part.items()}
    if isinstance(cleaned.get("description"), str):
        cleaned["description"] = cleaned["description"].partition("\n\n>>>")[0]
    return cleaned
