"""Builds a task with a shared trunk and several heads from its section."""

from __future__ import annotations

import json
from typing import Any, cast

from torch import nn

from coterie.config.fields import CallableRef
from coterie.config.task_specs import HeadSpec, MultiSpec
from coterie.errors import JobError
from coterie.runs.signature import Signature
from coterie.tasks.base import HeadTask, Weights
from coterie.tasks.building.dataset_task import load_named_dataset, model_source, task_on_datasets
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import built
from coterie.tasks.multi_task.network import MultiTaskNet
from coterie.tasks.multi_task.task import MultiTask, UnfitTask
from coterie.tasks.multi_task.weighing import Balance, GradientConflictRule, LossWeighting


def multi_task(name: str, spec: MultiSpec, root: str) -> MultiTask:
    """Build the task. A head that cannot be built is left out."""
    cache: dict[str, Any] = {}

    def instantiate_once(ref: CallableRef, label: str) -> Any:  # tasks may share one table
        key = json.dumps([ref.call, ref.kwargs], sort_keys=True)
        if key not in cache:
            cache[key] = load_named_dataset(root, ref, label)
        return cache[key]

    def build_head(each: str, part: HeadSpec) -> HeadTask | UnfitTask:
        try:
            return cast("HeadTask", task_on_datasets(each, part, root, instantiate_once))
        except JobError as error:
            return UnfitTask(each, str(error))

    tasks = [build_head(task_name, head_spec) for task_name, head_spec in spec.tasks.items()]
    trunk = model_source(spec.trunk, root)
    balance = _build_balance(spec, root)
    task = MultiTask(name, trunk, tasks, balance, spec.place, spec.priority)
    return task.with_balance_version(spec.balance_version).with_precision(spec.precision)


def _build_balance(spec: MultiSpec, root: str) -> str | dict[str, float] | Balance:
    if not isinstance(spec.balance, CallableRef):
        return spec.balance
    balance: object = instantiate(spec.balance, root)
    if isinstance(balance, LossWeighting | GradientConflictRule):
        return balance
    raise JobError(
        "`task.balance` must create a `LossWeighting` or `GradientConflictRule`, but created an "
        f"object of type {type(balance).__name__}. Use a class from "
        "`coterie.tasks.multi_task.weighing`, or a subclass of one."
    )


def trained_model(
    spec: MultiSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the trunk and the trained heads. Tasks without data have no trained head."""
    trunk = built("trunk", model_source(spec.trunk, root))
    heads = {}
    for name, task in spec.tasks.items():
        head = built(f"model of {name}", model_source(task.model, root))
        if all(f"heads.{name}.{key}" in weights for key in head.state_dict()):
            heads[name] = head
    network = {name: value for name, value in weights.items() if not name.startswith("balance.")}
    return MultiTaskNet(trunk, heads, {}), network
