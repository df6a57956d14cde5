"""Collects the values that a Lightning module logs, and reduces them as Lightning does."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, NamedTuple, TypedDict

import torch
from torch import Tensor, nn

from coterie.errors import JobError

Reduction = str | Callable[..., Any]
REDUCTIONS = ("mean", "sum", "min", "max")


class LogOptions(TypedDict, total=False):
    """The remaining arguments of `self.log`.

    The distributed ones have no effect, because a single agent evaluates all samples.
    """

    reduce_fx: Reduction
    enable_graph: bool
    sync_dist: bool
    sync_dist_group: Any
    add_dataloader_idx: bool
    batch_size: int | None
    metric_attribute: str | None
    rank_zero_only: bool


class Levels(NamedTuple):
    """Whether a value is logged per step, per epoch, or both."""

    on_step: bool
    on_epoch: bool


@dataclass
class _Entry:
    """The running reduction of one name that one hook logs."""

    levels: Levels
    reduction: str
    last: Any = None  # what was logged last: a number, or a metric
    total: Tensor | None = None
    weight: float = 0.0

    def add(self, value: Tensor, batch_size: float) -> None:
        self.last, self.weight = value, self.weight + batch_size
        weighted = value * batch_size if self.reduction == "mean" else value
        if self.total is None:
            self.total = weighted
        elif self.reduction in ("mean", "sum"):
            self.total = self.total + weighted
        else:
            self.total = getattr(torch, f"{self.reduction}imum")(self.total, weighted)

    def of_batch(self) -> Tensor | None:
        found = getattr(self.last, "_forward_cache", None) if is_metric(self.last) else self.last
        return found if isinstance(found, Tensor) else None

    def of_pass(self) -> Tensor:
        if is_metric(self.last):
            return _require_tensor(self.last)
        assert self.total is not None
        return self.total / self.weight if self.reduction == "mean" else self.total


@dataclass
class LoggedValues:
    """The values that were logged in one training or validation epoch.

    >>> values = LoggedValues()
    >>> for loss, batch_size in ((1.0, 30), (4.0, 10)):
    ...     values.add("validation_step", "loss", loss, Levels(True, True), batch_size)
    >>> {name: value.item() for name, value in values.of_pass().items()}
    {'loss': 1.75, 'loss_epoch': 1.75}
    """

    _entries: dict[tuple[str, str], _Entry] = field(default_factory=dict)

    def add(
        self,
        hook: str,
        name: str,
        value: Any,
        levels: Levels,
        batch_size: float,
        reduction: Reduction = "mean",
    ) -> None:
        """Log a number, a one-element tensor or a torchmetrics metric."""
        new = _Entry(levels, _reduction_name(name, reduction))
        entry = self._entries.setdefault((hook, name), new)
        if (entry.levels, entry.reduction) != (new.levels, new.reduction):
            raise JobError(
                f"{hook} calls self.log({name!r}, ...) with different arguments. Use the same ones "
                "each time, or log under another name."
            )
        if is_metric(value):
            entry.last = value
        else:
            entry.add(_to_tensor(name, value), batch_size)

    def of_batch(self) -> dict[str, Tensor]:
        """Return the per-step values of the last batch."""
        return dict(self._named("step", lambda e: e.of_batch() if e.levels.on_step else None))

    def of_pass(self) -> dict[str, Tensor]:
        """Return the per-epoch values."""
        return dict(self._named("epoch", lambda e: e.of_pass() if e.levels.on_epoch else None))

    def reset(self) -> None:
        """Start a new epoch, and reset the logged metrics."""
        for entry in self._entries.values():
            if is_metric(entry.last):
                entry.last.reset()
        self._entries.clear()

    def _named(
        self, suffix: str, read: Callable[[_Entry], Tensor | None]
    ) -> Iterator[tuple[str, Tensor]]:
        for (_, name), entry in self._entries.items():
            if (value := read(entry)) is not None:
                yield name, value
                if all(entry.levels):
                    yield f"{name}_{suffix}", value


def is_metric(value: object) -> bool:
    """Return whether a value is a single torchmetrics metric."""
    is_collection = isinstance(value, nn.ModuleDict)
    return callable(getattr(value, "compute", None)) and not is_collection


def named_values(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the items of a mapping or `MetricCollection` that was passed to `self.log_dict`."""
    if isinstance(values, nn.ModuleDict):  # a MetricCollection: copies would never be reset
        yield from values.items(keep_base=False, copy_state=False)  # type: ignore[call-arg]
    else:
        yield from values.items()


def _require_tensor(metric: Any) -> Tensor:
    found: object = metric.compute()
    if isinstance(found, Tensor):
        return found.detach()
    if isinstance(found, Real):
        return torch.tensor(float(found), dtype=torch.float64)
    raise JobError(
        f"The metric {type(metric).__name__} computed an object of type {type(found).__name__} "
        "instead of a tensor. Log its parts with self.log_dict."
    )


def _reduction_name(name: str, reduction: Reduction) -> str:
    given = reduction if isinstance(reduction, str) else getattr(reduction, "__name__", "")
    found = {"avg": "mean", "amin": "min", "amax": "max"}.get(given.lower(), given.lower())
    if found in REDUCTIONS:
        return found
    raise JobError(
        f"self.log({name!r}, ...) has the unsupported reduce_fx {reduction}. Use one of "
        f"{', '.join(REDUCTIONS)}, or log a torchmetrics metric."
    )


def _to_tensor(name: str, value: Any) -> Tensor:
    if isinstance(value, Tensor) and value.numel() == 1:
        found = value.detach().clone().reshape(())
        return found.float() if found.device.type == "mps" else found.double()  # MPS has no float64
    if isinstance(value, Real):
        return torch.tensor(float(value), dtype=torch.float64)
    kind = f"a tensor of {value.numel()}" if isinstance(value, Tensor) else type(value).__name__
    raise JobError(
        f"self.log({name!r}, ...) needs one number or a metric, but got {kind}. Log the mean, or "
        "each value under its own name."
    )
