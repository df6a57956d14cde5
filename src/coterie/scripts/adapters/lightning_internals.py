"""Holds the adapter's uses of private attributes of Lightning and torchmetrics."""

from __future__ import annotations

import copy
import csv
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.machine.dependencies.private_names import require, resolve
from coterie.machine.files.file_locks import lock
from coterie.scripts.user_loop.steps.open_step import restore_buffers

Collect = Callable[[Any], list[Any]]
MAX_STATE_VALUES = 10_000  # of a torchmetrics state that agents combine
ENTRY_FIELDS = (  # of the private class in which Lightning keeps a logged value
    *("value", "is_tensor", "has_reset", "_forward_cache", "meta.name", "meta.fx"),
    *("meta.on_step", "meta.on_epoch", "meta.reduce_fx", "meta.is_mean_reduction"),
)


def share_log_version(package: Any, logger: Any, agree: Callable[[Any], Any]) -> None:
    """Make a logger that numbers its folders use the same one on all agents."""
    if isinstance(logger, package.loggers.CSVLogger | package.loggers.TensorBoardLogger):
        require(package.__name__.partition(".")[0], logger, "_version")
    elif not hasattr(logger, "_get_next_version"):
        return
    logger._version = agree(logger.version)


def requested_log_folder(logger: Any) -> str:
    """Describe where the script has asked a logger to write, before it has chosen a version."""
    return f"{getattr(logger, 'root_dir', '')} {getattr(logger, '_version', None)}"


def keep_csv_rows(writer: Any) -> None:
    """Make a CSV writer append to the file of the agent that logged before."""
    if os.path.isfile(writer.metrics_file_path):
        require(_library_of(writer), writer, "metrics_keys")
        with open(writer.metrics_file_path, newline="") as file:
            writer.metrics_keys = next(csv.reader(file), [])


def prepare_data_in_turns(prepare: Callable[[Any], None], connector: Any) -> None:
    """Call `prepare_data` under a lock, since agents on one machine download the same files."""
    with open(getattr(sys.modules["__main__"], "__file__", None) or __file__, "rb") as script:
        lock(script.fileno(), waits=True)
        prepare(connector)


def transfer_batch(trainer: Any, batch: Any) -> Any:
    """Convert a training batch and move it to the device, through the script's hooks."""
    batch = trainer.precision_plugin.convert_input(batch)
    return trainer.strategy.batch_to_device(
        trainer.lightning_module._on_before_batch_transfer(batch)
    )


@contextmanager
def keeping_buffers(model: nn.Module) -> Iterator[None]:
    """Undo changes to a model's buffers."""
    buffers = [buffer.clone() for buffer in model.buffers()]
    yield
    restore_buffers(model, buffers)


@contextmanager
def keeping_total(trainer: Any, name: str) -> Iterator[None]:
    """Undo changes to the epoch's total of a logged value. A weight of 0 would let NaN through."""

    def entries() -> dict[str, Any]:
        named = ((k, each) for k, each in metrics_of(trainer).items() if each.meta.name == name)
        return {key: each for key, each in named if each.meta.on_epoch and each.is_tensor}

    before = {key: each.value.clone() for key, each in entries().items()}
    yield
    for key, each in entries().items():
        default = require("torchmetrics", each, "_defaults")["value"]
        each.value = before.get(key, default).to(each.value, copy=True)


@contextmanager
def keeping_metrics(model: nn.Module) -> Iterator[None]:
    """Undo changes to the states of a model's torchmetrics."""
    metrics: list[Any] = [each for each in model.modules() if hasattr(each, "metric_state")]
    states = [(each, name, value) for each in metrics for name, value in each.metric_state.items()]
    copies = [v.clone() if isinstance(v, Tensor) else copy.copy(v) for _, _, v in states]
    yield
    for (metric, name, _), value in zip(states, copies, strict=True):
        if isinstance(value, Tensor) or value:  # an empty list cannot be computed
            setattr(metric, name, value)


def combine_step_metrics(trainer: Any, num_samples: int, collect: Collect) -> None:
    """Replace the values that `self.log` has received for this batch with those of all agents."""
    logged = {
        key: each
        for key, each in metrics_of(trainer).items()
        if each.meta.on_step and isinstance(each._forward_cache, Tensor)
    }
    parts = collect((num_samples, {key: float(e._forward_cache) for key, e in logged.items()}))
    for key, each in logged.items():
        pairs = [(num, values[key]) for num, values in parts if num and key in values]
        if pairs:
            counts_A, values_A = torch.tensor(pairs, dtype=torch.float64).T
            mean = counts_A @ values_A / counts_A.sum()
            value = mean if each.meta.is_mean_reduction else each.meta.reduce_fx(values_A)
            each._forward_cache = value.to(each._forward_cache)


def combine_epoch_metrics(trainer: Any, collect: Collect) -> bool:
    """Add the other agents' totals to the metrics with `on_epoch`. Return whether any exist."""
    totals = {f"{key} {name}": (owner, name, fx) for key, owner, name, fx in _totals(trainer)}
    parts = collect({key: getattr(own, name).tolist() for key, (own, name, _) in totals.items()})
    for key, (owner, name, reduce) in totals.items():
        if values := [part[key] for part in parts if key in part]:
            setattr(owner, name, reduce(getattr(owner, name).new_tensor(values), 0))
    for each in (*(owner for owner, _, _ in totals.values()), *metrics_of(trainer).values()):
        require("torchmetrics", each, "_computed")
        each._computed = None
    return bool(totals)


def has_epoch_sums(trainer: Any) -> bool:
    """Return whether any training metric is added up over the epoch."""
    return any(True for _ in _totals(trainer))


def clear_epoch_sums(trainer: Any) -> None:
    """Set the totals that `combine_epoch_metrics` adds up to zero."""
    for _, owner, name, reduce in _totals(trainer):
        if reduce is torch.sum:
            setattr(owner, name, torch.zeros_like(getattr(owner, name)))


def _totals(trainer: Any) -> Iterator[tuple[str, Any, str, Callable[[Tensor, int], Tensor]]]:
    """Yield the key, owner, attribute and reduction of each running total."""
    for key, each in metrics_of(trainer).items():
        if each.meta.on_epoch and each.is_tensor:
            extremes: dict[Any, Any] = {torch.max: torch.amax, torch.min: torch.amin}
            yield key, each, "value", extremes.get(each.meta.reduce_fx, torch.sum)
            if each.meta.is_mean_reduction:
                require(_library_of(each), each, "cumulated_batch_size")
                yield key, each, "cumulated_batch_size", torch.sum
        elif each.meta.on_epoch and _has_only_sums(each.value):
            yield from ((key, each.value, name, torch.sum) for name in each.value.metric_state)


def _has_only_sums(metric: Any) -> bool:
    reductions = require("torchmetrics", metric, "_reductions").values()
    add_up = resolve("torchmetrics.utilities.data:dim_zero_sum")
    sizes = (state.numel() for state in metric.metric_state.values())
    return {each is add_up for each in reductions} == {True} and sum(sizes) <= MAX_STATE_VALUES


def metrics_of(trainer: Any) -> dict[str, Any]:
    """Return the entries that `self.log` has made for this epoch's training batches."""
    library = _library_of(trainer.fit_loop)
    results = require(library, trainer, "fit_loop.epoch_loop._results")
    for name in ENTRY_FIELDS if results else ():
        require(library, next(iter(results.values())), name)
    return {k: v for k, v in results.items() if not v.has_reset and "epoch" not in v.meta.fx}


def _library_of(instance: object) -> str:
    """Return "lightning" or "pytorch_lightning", for an instance of one of their own classes."""
    return type(instance).__module__.partition(".")[0]
