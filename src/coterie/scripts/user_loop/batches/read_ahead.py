"""Finds out whether a script fetches batches before it has trained on the earlier ones.

A script that fetches two batches and then steps has either skipped the first or prefetched the
second. The tensors that autograd saved for its loss show which one it trained on.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_internals import saved_by
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.user_loop.losses.autograd_graph import operands, walk

SAVED_INPUTS = ("input", "indices", "mat1", "self", "target")
TOO_FAR_ERROR = (
    "The script fetches batches further ahead than Coterie can follow. Fetch at most one batch "
    "beyond the current step, and not under torch.no_grad(). To prefetch more, use num_workers."
)
UNMATCHED_ERROR = (
    "The script fetches several batches before it trains on them, so Coterie needs exactly one "
    "loss.backward() for each batch, in the order in which they were fetched. Call it that way, or "
    "fetch each batch after the previous backward pass."
)
UNEQUAL_PARTS_PROBLEM = (
    "The script does not call loss.backward() once for each accumulated batch, so this agent's "
    "parts of them count equally although their sizes differ. Call it once for each batch, or pass "
    "stable_shares=True to me.prepare, which divides all full batches alike."
)
EARLY_STEP_ERROR = (
    "The script copies batches that it has fetched early, and calls optimizer.step() before it has "
    "trained on all batches of a step, so Coterie cannot tell which call ends a step. Call "
    "optimizer.step() only after the last batch of each step, and start a new run."
)
SKIPPED_PROBLEM = (
    "The script has fetched {num} batches before its first optimizer step, and Coterie cannot tell "
    "whether it trains on all of them. Fetch at most one batch ahead, and use num_workers to "
    "prefetch more. To skip batches, do not copy the one that you train on."
)
STRATEGY_ERROR = (
    "The script fetches the next batch before optimizer.step(), but this run does not know its "
    "batches in advance. Fetch the batch after the step, or start a new run with --exact."
)


class Pace(Enum):
    """When a script fetches its batches. Its first step decides this."""

    UNKNOWN = auto()
    ONE_BY_ONE = auto()  # after it is done with the previous batch
    WITHIN_STEP = auto()  # early, but only those of the current step
    MERGED = auto()  # like WITHIN_STEP, but without a backward pass for each batch
    AHEAD = auto()  # the first batch of a step, before the previous step has ended


class BatchTracer:
    """Traces a loss back to the batch from which it was computed.

    >>> tracer, batches = BatchTracer(), [torch.ones(2, 1), torch.ones(2, 1)]
    >>> for batch in batches:
    ...     tracer.note(batch)
    >>> tracer.trace(torch.nn.Linear(1, 1)(batches[0]).sum())
    >>> tracer.lag
    1
    """

    def __init__(self) -> None:
        self._numbers = weakref.WeakKeyDictionary[torch.UntypedStorage, int]()
        self._num_batches = self._traced = 0

    @property
    def lag(self) -> int | None:
        """The number of batches fetched after that of the last loss, or None if it is unknown."""
        return self._num_batches - self._traced if self._traced else None

    def note(self, batch: Any) -> None:
        """Record a batch that the script receives."""
        self._num_batches += 1
        for storage in _storages(batch):
            if self._numbers.setdefault(storage, self._num_batches) != self._num_batches:
                self._numbers[storage] = 0  # batches are views of one tensor

    def trace(self, loss: Tensor) -> None:
        """Find the newest batch that a loss uses. A batch that the script copied is not found."""
        if self._num_batches > 1:
            storages = _storages(list(_saved_inputs(loss)))
            self._traced = max((self._numbers.get(each, 0) for each in storages), default=0)


def _storages(data: Any) -> Iterator[torch.UntypedStorage]:
    plain = (t for t in tensors_in(data) if type(t) is Tensor and t.layout == torch.strided)
    return (tensor.untyped_storage() for tensor in plain)


def _saved_inputs(loss: Tensor) -> Iterator[Any]:
    """Yield what was saved by the operations through which data can enter a loss."""
    for node in walk(loss.grad_fn):
        if None in operands(node) or node.name().startswith(("Embedding", "NllLoss")):
            yield from (saved_by(node, name, None) for name in SAVED_INPUTS)
