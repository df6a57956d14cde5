"""Writes the job file and starter task of `coterie init`, and the JSON Schemas for editors."""

from __future__ import annotations

import ast
import importlib.util
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from coterie.config.job import Job, parse_job
from coterie.config.overrides import with_overrides
from coterie.config.reinforcement_specs import with_learning_defaults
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
TEXT = '''"""A model, its data and a metric. Train it with: coterie train {job}"""

import torch
from torch import nn
from torch.utils.data import TensorDataset


def model():
    """Return your model, which can be any torch.nn.Module."""
    return nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2))


def train_set(num=4096, seed=0):
    """Return your training data as any dataset of (input, target) pairs.

    This placeholder labels random points by whether they lie inside a circle.
    """
    points = torch.rand(num, 2, generator=torch.Generator().manual_seed(seed)) * 2 - 1
    return TensorDataset(points, (points.norm(dim=1) < 0.8).long())


def test_set():
    """Return your held-out data. The model is evaluated on it after each epoch."""
    return train_set(1024, seed=1)


def accuracy(predictions, targets):
    """Return the fraction that is correct. `task.metrics` can name more metrics."""
    return (predictions.argmax(dim=1) == targets).double().mean().item()
'''


CARTPOLE = "CartPole-v1"
ENVIRONMENT = "Environment"  # The class name if --task names only a module.
ENVIRONMENT_TEXT = '''"""An environment. Train on it with: coterie train {job}"""

import gymnasium
import numpy as np


class {name}(gymnasium.Env):
    """Replace this with your own Gymnasium environment.

    In this placeholder, the agent must walk to the right end of a corridor.
    """

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Discrete(2)  # 0 moves left, and 1 moves right.

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.position, self.num_steps = 0, 0
        return self._observation(), {}

    def step(self, action):
        self.position += 1 if action == 1 else -1
        self.num_steps += 1
        is_found, is_lost = self.position == 5, self.position == -5
        reward = 1.0 if is_found else 0.0
        return self._observation(), reward, is_found or is_lost, self.num_steps == 50, {}

    def _observation(self):
        return np.array([self.position / 5], dtype=np.float32)
'''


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
        if key == "task" and isinstance(value, Mapping) and value.get("kind") == "language_model":
            comment = ""  # Such a task names no code.
        if key in ("task", "agents") and isinstance(value, Mapping) and value:
            lines += [f"{key}:{comment}", *(_section_entry(k, v) for k, v in value.items())]
        else:
            lines.append(f"{key}: {write_inline(value)}{comment}")
    return "\n".join(lines) + "\n"


def _section_entry(key: str, value: Any) -> str:
    if key != "columns" or isinstance(value, dict):
        return f"  {key}: {write_inline(value)}"
    head = "  columns:  # Delete a line to leave its column out."
    return "\n".join([head, *(f"    - {write_inline(column)}" for column in value)])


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


def parse_task_option(text: str, default: str = "model") -> tuple[str, str]:
    """Split `--task`, which is a module, a file or MODULE:MODEL, into module and model name.

    >>> [parse_task_option(text) for text in ("nets", "nets.py", "nets:Small")]
    [('nets', 'model'), ('nets', 'model'), ('nets', 'Small')]
    """
    module, _, model = text.partition(":")
    if Path(module).is_file() and not module.endswith(".py"):
        raise JobError(
            f"{module} is neither a Python file nor a table. Name a module, such as my_task, or a "
            "CSV or Parquet file."
        )
    module = module.removesuffix(".py").replace("/", ".")
    if re.fullmatch(r"\w+(\.\w+)*", module) and re.fullmatch(r"\w*", model):
        return module, model or default
    raise JobError(
        "--task must be a module, a file or MODULE:MODEL, such as my_task, my_task.py or "
        f"my_task:Net, but it is {text!r}."
    )


def names_in_module(folder: Path, module: str) -> set[str] | None:
    """Return the top-level names of a module in `folder`, or None if there is no such module."""
    path = folder.joinpath(*module.split("."))
    for file in (path.with_suffix(".py"), path / "__init__.py"):
        if file.is_file():
            try:
                body = ast.parse(file.read_bytes()).body
            except SyntaxError, ValueError:  # Training will report the error.
                return {"model", "train_set", "test_set"}
            return {name for node in body for name in _bound_names(node)}
    return None


def is_needed(task: object, module: str) -> bool:
    """Return whether a task refers to a module that is not installed.

    >>> is_needed({"model": "my_task:model"}, "my_task"), is_needed({"model": "m:net"}, "my_task")
    (True, False)
    """
    return f"{module}:" in str(task) and not is_installed(module)


def is_installed(module: str) -> bool:
    """Return whether Python can find a module's top-level package.

    >>> is_installed("json.decoder")
    True
    """
    return importlib.util.find_spec(module.partition(".")[0]) is not None


def write_module(folder: Path, module: str, model: str, job_name: str) -> Path:
    """Write the starter task into `folder`, and return its path."""
    text = TEXT.replace("{job}", job_name).replace("def model():", f"def {model}():")
    return write_text(folder, module, text)


def write_text(folder: Path, module: str, text: str) -> Path:
    """Write a new module into `folder`, and return its path. Raise CoterieError on failure."""
    path = folder.joinpath(*module.split(".")).with_suffix(".py")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise CoterieError(
            f"Cannot write {path}: {error.strerror or error}. Choose another --task."
        ) from error
    return path


def _bound_names(node: ast.stmt) -> list[str]:
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return [name]
        case ast.Import(names=names) | ast.ImportFrom(names=names):
            return [alias.asname or alias.name for alias in names]
        case ast.Assign(targets=targets):
            return [target.id for target in targets if isinstance(target, ast.Name)]
    return []


def write_agent_job(
    path: Path, task: str, overrides: Sequence[str], schema: str
) -> tuple[Job, Path | None]:
    """Write a reinforcement learning job for CartPole, or for the environment in `--task`.

    Returns the job, and the path of the environment's module if that was written too.
    """
    values: dict[str, Any] = {
        "name": path.stem,
        "task": {"kind": "reinforcement", "environment": CARTPOLE, "algorithm": "ppo"},
        "until": {"return": 475, "minutes": 5},
    }
    values = {**values, **with_learning_defaults(values)}  # Write the defaults out for editing.
    if is_name := re.fullmatch(r"[\w/.-]+-v\d+", task):  # a Gymnasium ID
        values["task"]["environment"] = task
        values["until"] = values["until"] if task == CARTPOLE else {"minutes": 5}
    if is_name or not task:
        return write_values(path, values, overrides, schema), None
    module, name = parse_task_option(task, ENVIRONMENT)
    is_missing = names_in_module(path.parent, module) is None and not is_installed(module)
    values["task"]["environment"] = f"{module}:{name}"
    values["until"] = {"return": 0.9, "minutes": 5} if is_missing else {"minutes": 5}
    job = write_values(path, values, overrides, schema)
    if not is_missing:
        return job, None
    text = ENVIRONMENT_TEXT.replace("{job}", path.name).replace("{name}", name)
    return job, write_text(path.parent, module, text)
