"""Tests numerically whether a model call treats the rows of its arguments independently.

Such a test can refute that, but cannot prove it for other batches.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import BatchNorm, tree_flatten
from coterie.scripts.user_loop.calls.outputs import Role, loss_weight
from coterie.scripts.user_loop.calls.rows import PLAIN, Arguments
from coterie.scripts.user_loop.losses.autograd_graph import StandardLoss, rounding_tolerance
from coterie.scripts.user_loop.losses.model_calls import leaving_no_trace, limits_embeddings
from coterie.scripts.user_loop.losses.outer_values import OuterValues
from coterie.training.random_state import seed_torch

MAX_ROWS = 5  # Few rows are cheap, and differ more from their parts than many do.
FAILS_ON_PART = "the model does not work on a part of a batch"
MIXES_ROWS = "the model relates the samples of a batch to each other"
UNKNOWN_OUTPUT = "the model returns something other than a row for each sample or a standard loss"
CHANGES_WEIGHTS = "the forward pass changes parameters of the model"
KEEPS_VALUES = "the model keeps values of a batch in attributes, buffers or the script's variables"


class Indivisible(Exception):
    """Says why a call has to receive all rows."""


@dataclass(frozen=True)
class CallPlan:
    """How to put together the outputs of a call from those of its parts."""

    roles: tuple[Role, ...]  # of each output
    min_rows: int  # A model that squeezes its tensors fails on a single row.
    is_random: bool  # whether the outputs depend on random numbers


def plan_call(
    module: nn.Module, arguments: Arguments, has_gradient: bool = True
) -> CallPlan | None:
    """Return the plan for calls of this kind, or None if the outputs are zeros and show nothing.

    Raises:
        Indivisible: If the parts of this call do not give the outputs of the whole.
    """
    if limits_embeddings(module):
        raise Indivisible(CHANGES_WEIGHTS)
    num_rows = min(MAX_ROWS, arguments.num_rows)
    problem = Indivisible(FAILS_ON_PART)
    for min_rows in range(1, min(2, num_rows - 2) + 1) or (1,):
        try:
            with leaving_no_trace(module) as weights, warnings.catch_warnings(action="ignore"):
                with torch.set_grad_enabled(has_gradient):
                    plan = _Trial(module, arguments, num_rows, min_rows).run()
                if weights.have_changed:
                    raise Indivisible(CHANGES_WEIGHTS)
                return plan
        except Indivisible as error:
            problem = error
        except JobError:
            raise
        except Exception:  # the script's code may raise anything
            log_fallback("The model failed on a part of a batch.")
    raise problem


class _Trial:
    def __init__(self, module: nn.Module, arguments: Arguments, num: int, cut: int) -> None:
        self._module = module
        self._arguments = arguments
        self._rows = torch.arange(num)
        self._cut = cut

    def run(self) -> CallPlan | None:
        for layer in self._module.modules():
            if shares_statistics(layer):  # Agents compute its statistics together.
                layer.training = False
            for name, value in vars(layer).items():
                if type(value) is list:  # The model may append to it.
                    vars(layer)[name] = [*value]
        whole = self._call(self._rows)  # The first call may fill caches.
        with _checking_traces(self._module):
            parts = [self._call(rows) for rows in self._rows.tensor_split([self._cut])]
        roles = tuple(map(self._role, whole, *parts))
        with_samples = [each for each, role in zip(whole, roles, strict=True) if role.has_samples]
        if not with_samples:
            raise Indivisible(UNKNOWN_OUTPUT)
        if not any(each.any() for each in with_samples):
            return None
        if is_random := self._is_random(whole):
            self._compare_with_other_neighbours(roles, whole)
            for layer in self._module.modules():
                layer.training = False
            whole = self._call(self._rows)
            parts = [self._call(rows) for rows in self._rows.tensor_split([self._cut])]
            if self._is_random(whole):  # as a variational autoencoder is
                if not all(role in (Role.ROWS, Role.PLAIN) for role in roles):
                    raise Indivisible(UNKNOWN_OUTPUT)
                return CallPlan(roles, self._cut, is_random)
            # Evaluation may return other outputs.
            self._compare(tuple(map(self._role, whole, *parts)), whole, parts)
        else:
            self._compare(roles, whole, parts)
        return CallPlan(roles, self._cut, is_random)

    def _call(self, rows: Tensor, seed: int = 0) -> list[Any]:
        args, options = self._arguments.select(rows)
        seed_torch(seed)
        leaves: list[Any] = tree_flatten(self._module(*args, **options))[0]
        return leaves

    def _role(self, whole: Any, first: Any, second: Any) -> Role:
        if not isinstance(whole, Tensor):
            if isinstance(whole, PLAIN) and whole == first == second:
                return Role.PLAIN
            if hasattr(whole, "get_seq_length"):  # Transformers returns a cache in training too.
                return Role.WITHHELD
            raise Indivisible(UNKNOWN_OUTPUT)
        if whole.dim() == 0 and StandardLoss.of(whole):
            return Role.LOSS
        if whole.shape == first.shape == second.shape:  # such as a learned temperature
            return Role.PLAIN
        has_rows = whole.dim() == first.dim() > 0 and not whole.is_complex()
        if has_rows and len(whole) * self._cut == len(first) * len(self._rows):
            return Role.ROWS
        raise Indivisible(UNKNOWN_OUTPUT)

    def _is_random(self, whole: list[Any]) -> bool:
        pairs = zip(whole, self._call(self._rows, seed=1), strict=True)
        return any(isinstance(a, Tensor) and not is_close(a, b) for a, b in pairs)

    def _compare_with_other_neighbours(self, roles: tuple[Role, ...], whole: list[Any]) -> None:
        """Replace some rows, which leaves the random numbers that the other rows draw unchanged."""
        middle = len(self._rows) // 2
        for side, rows in enumerate(
            (self._rows.clamp(max=middle - 1), self._rows.clamp(min=middle))
        ):
            for role, expected, found in zip(roles, whole, self._call(rows), strict=True):
                if role is Role.ROWS:
                    edge = [middle * len(expected) // len(rows)]
                    kept = (each.tensor_split(edge)[side] for each in (expected, found))
                    if not is_close(*kept):
                        raise Indivisible(MIXES_ROWS)

    def _compare(self, roles: tuple[Role, ...], whole: list[Any], parts: list[list[Any]]) -> None:
        for role, expected, *found in zip(roles, whole, *parts, strict=True):
            if role is Role.ROWS and not is_close(expected, torch.cat(found)):
                raise Indivisible(MIXES_ROWS)
            if role is Role.LOSS and not is_close(expected, _combined_loss(found)):
                raise Indivisible(UNKNOWN_OUTPUT)
            is_constant = role is Role.PLAIN and isinstance(expected, Tensor)
            if is_constant and not all(is_close(expected, each) for each in found):
                raise Indivisible(UNKNOWN_OUTPUT)


def shares_statistics(layer: nn.Module) -> bool:
    """Return whether this is one of PyTorch's own BatchNorm layers, with running statistics."""
    is_stock = type(layer).forward in (BatchNorm.forward, nn.SyncBatchNorm.forward)
    return is_stock and layer.running_mean is not None


def _combined_loss(losses: list[Tensor]) -> Tensor:
    weights = [*map(loss_weight, losses)]
    if None in weights:
        return torch.stack(losses).sum()
    terms = [loss * weight for loss, weight in zip(losses, weights, strict=True) if weight]
    return torch.stack(terms or losses).sum() / sum(filter(None, weights))


def is_close(expected: Tensor, found: Tensor) -> bool:
    """Return whether two tensors are equal within rounding."""
    if expected.shape != found.shape:
        return False
    a, b = (each.detach().float().nan_to_num(0, 0, 0) for each in (expected, found))
    return bool((a - b).norm() <= rounding_tolerance(expected) * a.norm())


@contextmanager
def _checking_traces(module: nn.Module) -> Iterator[None]:
    """Raise Indivisible if the calls within this block leave more than a count in the module."""

    def traces() -> dict[tuple[int, str], tuple[Any, int]]:
        return {
            (id(layer), name): (value, len(value) if type(value) is list else 0)
            for layer in module.modules()
            for name, value in vars(layer).items()
            if not isinstance(value, int)
        }

    before = traces()
    buffers = [buffer.clone() for buffer in module.buffers()]
    outer = OuterValues(module)
    yield
    for key, (value, length) in traces().items():
        old, old_length = before.get(key, (None, 0))
        if length != old_length or not _is_same(old, value):
            raise Indivisible(KEEPS_VALUES)
    if outer.have_changed or not all(map(_is_same, buffers, module.buffers())):
        raise Indivisible(KEEPS_VALUES)


def _is_same(old: Any, new: Any) -> bool:
    """Compare tensors by value, because weight normalisation computes its weights in each call."""
    if old is not new and isinstance(old, Tensor) and isinstance(new, Tensor):
        return torch.equal(old, new)
    return old is new or (isinstance(old, PLAIN) and old == new)
