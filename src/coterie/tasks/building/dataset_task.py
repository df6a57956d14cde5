"""Builds the tasks whose model and datasets come from the user's functions."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable
from typing import Any

from torch import nn

from coterie.config.fields import CallableRef
from coterie.config.task_specs import ClustersSpec, DatasetTaskSection
from coterie.runs.signature import Signature
from coterie.tasks.base import NamedTask, Weights
from coterie.tasks.building.references import instantiate, resolve, resolve_function
from coterie.tasks.datasets.samples import built
from coterie.tasks.sharing.loading import load_dataset


def dataset_task(name: str, spec: DatasetTaskSection, root: str) -> NamedTask:
    """Build a task on the datasets that its section names."""
    return task_on_datasets(name, spec, root, functools.partial(load_named_dataset, root))


def load_named_dataset(root: str, ref: CallableRef, label: str) -> Any:
    """Call the function that returns a dataset, or receive its samples from another machine."""
    return load_dataset(label, functools.partial(instantiate, ref, root))


def task_on_datasets(
    name: str, spec: DatasetTaskSection, root: str, load: Callable[[CallableRef, str], Any]
) -> NamedTask:
    """Build a task whose training and test sets come from `load(reference, label)`."""

    def argument(key: str, value: Any) -> Any:
        match key:
            case "model" if isinstance(spec, ClustersSpec):  # It is called with initial samples.
                return functools.partial(instantiate, value, root)
            case "model" | "head":
                return model_source(value, root)
            case "train" | "test":
                return load(value, f"the {key} set of {name}")
            case "anomalies" | "labelled":
                return load_named_dataset(root, value, f"the {key} set of {name}")
            case "metrics" if isinstance(value, dict):
                return {metric: resolve_function(ref, root) for metric, ref in value.items()}
        return resolve_function(value, root) if isinstance(value, CallableRef) else value

    task_class: Callable[..., NamedTask] = pkgutil.resolve_name(spec.task_class)
    return task_class(name, **{key: argument(key, value) for key, value in spec.arguments.items()})


def model_source(ref: CallableRef, root: str) -> Any:
    """Return the module that a reference names, or a function that creates a new one."""
    model = resolve(ref, root)
    return model if isinstance(model, nn.Module) else functools.partial(instantiate, ref, root)


def trained_model(
    spec: DatasetTaskSection, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the user's model, for the weights of a finished run."""
    return built("model", model_source(spec.model, root)), weights
