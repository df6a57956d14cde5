"""Generates the lines of Python that load a run's weights into its model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from coterie.config.fields import CallableRef
from coterie.config.job import Job
from coterie.config.named_code import THIS_PROCESS
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.task_specs import AnySpec
from coterie.runs.checkpoints.best_weights import all_scores, best_file, event_fields
from coterie.runs.checkpoints.outperformed import outperformed_step


def weights_summary(job: Job, run_folder: Path, checkpoint_folder: Path | None) -> dict[str, Any]:
    """Return the summary's fields that name the best weights and show how to load them."""
    best = [
        {**event_fields(path, score), "metrics": dict(score.metrics)}
        for path, score in all_scores(run_folder).items()
    ]
    paths = [Path(fields["path"]) for fields in best]
    if not paths and checkpoint_folder is not None:
        paths = sorted(checkpoint_folder.rglob("model.safetensors"))[:1]
        paths = paths or list(checkpoint_folder.glob("shards"))
    if not paths or outperformed_step(paths[0]):
        return {"best": best}
    acts = isinstance(job.task, ReinforcementSpec)
    code = load_code(job, paths[0])
    return {"best": best, "load_code": code, "load_in": job.root, "acts": acts}


def load_code(job: Job, weights: Path) -> list[str]:
    """Return lines that load a weights file. They must run in the folder of the job's code.

    >>> task = {"model": {"call": "m:net", "with": {"width": 8}}, "train": "m:a", "test": "m:b"}
    >>> job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"steps": 9})
    >>> print("\\n".join(load_code(job, Path("runs/x/best.safetensors"))))
    import coterie
    model = coterie.load("runs/x")
    """
    if Path(job.root).resolve() != Path.cwd():
        weights = weights.resolve()
    task, spec = _task_of(job, weights)
    if isinstance(spec, ReinforcementSpec):
        return _policy_code(spec, weights, task)
    if job.script is None:  # `load` also restores evaluation mode and random constants.
        arguments = _load_arguments(weights, task)
        parts = [spec, *getattr(spec, "tasks", {}).values()]
        models = (getattr(each, key, None) for each in parts for key in ("model", "trunk", "head"))
        if not any(map(_is_unnamed, models)):
            return ["import coterie", f"model = coterie.load({arguments})"]
        load = f"model = coterie.load({arguments}, model=build)"
        return ["import coterie", "build = ...  # your model, or the function that makes it", load]
    is_keras = _has_keras_names(weights)
    net = "coterie.KerasNet(model)" if is_keras else "model"
    return [
        f"import {'coterie, ' * is_keras}safetensors.torch",
        f"model = ...  # as {job.script.path} makes it",
        f'{net}.load_state_dict(safetensors.torch.load_file("{weights.as_posix()}"))',
    ]


def _is_unnamed(reference: object) -> bool:
    return isinstance(reference, CallableRef) and reference.call.startswith(f"{THIS_PROCESS}:")


def _has_keras_names(weights: Path) -> bool:
    """Return whether a file's tensors have the `layer-weight` names that `KerasNet` gives them."""
    try:
        with safe_open(weights, framework="np") as file:
            names = file.keys()
    except OSError, SafetensorError:
        return False
    return bool(names) and all("-" in name and "." not in name for name in names)


def _task_of(job: Job, weights: Path) -> tuple[str, AnySpec | None]:
    """Return the task that the weights belong to. Its name is "" unless tasks are separate."""
    if not job.has_separate_tasks:
        return "", job.task
    tasks = job.named_tasks
    task = {best_file(task): task for task in tasks}.get(weights.name, weights.parent.name)
    task = task if task in tasks else next(iter(tasks))
    return task, tasks[task]


def _policy_code(spec: ReinforcementSpec, weights: Path, task: str) -> list[str]:
    """Return lines that use `coterie.load`, as weights do not describe an action space."""
    arguments = _load_arguments(weights, task)
    if any(map(_is_unnamed, (spec.environment, spec.algorithm, spec.model))):
        return [
            "import coterie",
            "task = ...  # the task that you trained",
            f"model = coterie.load({arguments}, model=task)",
        ]
    return ["import coterie", f"model = coterie.load({arguments})"]


def _load_arguments(weights: Path, task: str) -> str:
    """Return the arguments with which `coterie.load` finds a weights file."""
    is_best = weights.name == best_file(task)
    run = weights.parents[0 if is_best else 3 if task else 2] / task
    return f'"{run.as_posix()}"' + ("" if is_best else ', "latest"')
