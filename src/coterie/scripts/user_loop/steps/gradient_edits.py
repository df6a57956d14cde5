"""Observes whether a script changes its gradients in a backward pass or before the step.

Such an edit is exact only if one agent computes the whole step. A write through `.data` does not
count as a new version of a tensor, so the values are compared too.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import (
    has_tensor_hooks,
    has_user_backward_hooks,
    write_count,
)
from coterie.machine.dependencies.user_modules import is_user_module
from coterie.scripts.user_loop.steps.gradient_reads import ReadWatch
from coterie.scripts.user_loop.weight_watch import ignoring_reads
from coterie.training.checksums import Checksums

EDIT_AFTER_CLIP_ERROR = (
    "The script changes gradients after it has clipped them, but Coterie defers clipping until the "
    "optimizer step, so the step would not be exact. Clip with "
    "`torch.nn.utils.clip_grads_with_norm_` or `p.grad.clamp_`, which take effect at once."
)
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_current: ContextVar[GradientWatch] = ContextVar("gradient_watch")
_unscale = torch.amp.GradScaler.unscale_
_register_hook = Tensor.register_hook
_num_hook_calls = 0  # for the whole process, because a GPU runs hooks in a thread of its own


class _Mark(NamedTuple):
    version: int
    checksum: int | bytes


class _Reading:
    """The versions and checksums of gradients. Those on a GPU stay there until they are needed."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        gradients = {id(p): p.grad for p in parameters if p.grad is not None}
        self._versions = {key: write_count(each) for key, each in gradients.items()}
        values = [
            each.coalesce().values() if each.is_sparse else each for each in gradients.values()
        ]
        self._sums: list[int] = []
        self._on_gpu = None if all(each.is_cpu for each in values) else Checksums(values)
        if values and self._on_gpu is None:
            self._sums = torch.stack([*map(checksum, values)]).tolist()

    def marks(self, next_needed: _Reading | None = None) -> dict[int, _Mark]:
        """Return the mark of each gradient. `next_needed` shares the wait for the GPU."""
        other = next_needed._on_gpu if next_needed else None
        sums: Sequence[int | bytes] = self._on_gpu.read(other) if self._on_gpu else self._sums
        return dict(zip(self._versions, map(_Mark, self._versions.values(), sums), strict=True))


class GradientWatch:
    """Compares a script's gradients with those that its last backward pass has left."""

    def __init__(
        self,
        get_parameters: Callable[[], Sequence[Tensor]],
        may_drop: bool,
        model: nn.Module | None = None,
    ) -> None:
        """With `may_drop`, setting a gradient to None does not count as an edit."""
        Tensor.register_hook = _register_counted_hook  # type: ignore[method-assign]
        self._model = model
        self._get_parameters = get_parameters
        self.may_drop = may_drop
        self._marks: _Reading | None = None
        self._clipped: set[int] = set()  # the parameters whose clipping was deferred
        self.has_edits = False
        self.has_hooks = False
        self.has_own_selection = False  # whether other agents may clip other parameters this step
        self.reads: ReadWatch | None = None  # if the script's figures must be those of one machine

    def note_hooks(self) -> None:
        """Look for gradient hooks without counting them as edits."""
        self.has_hooks |= self._finds_hooks()

    def _finds_hooks(self) -> bool:
        if self._model is not None and has_user_backward_hooks(self._model):
            return True
        with ignoring_reads():
            return any(map(has_tensor_hooks, self._get_parameters()))

    @contextmanager
    def backward(self, counts_hooks: bool) -> Iterator[None]:
        """Compare the gradients before a backward pass, and record them after it."""
        _current.set(self)
        torch.amp.GradScaler.unscale_ = _watched_unscale  # type: ignore[method-assign]
        self.has_edits |= counts_hooks and self._finds_hooks()
        self.compare()
        self._stop_reads()
        num_earlier_calls = _num_hook_calls
        yield
        if _num_hook_calls > num_earlier_calls:
            self.has_hooks = True
            self.has_edits |= counts_hooks
        self._marks, self._clipped = self._read(), set()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the changes within this block."""
        self.compare()
        self._stop_reads()
        yield
        if self._marks is not None:
            self._marks = self._read()

    def note_clip(self, parameters: Sequence[Tensor]) -> None:
        """Note that clipping was deferred, so that a later edit would take effect before it."""
        self.compare()
        self._clipped.update(map(id, parameters))

    def note_selection(self, clipped: Sequence[Tensor], candidates: Sequence[Tensor]) -> None:
        """Note if the script may have chosen the parameters to clip by their gradients.

        A parameter that this agent's samples did not use may get a gradient from another agent.
        """
        if all(p.grad is not None for p in clipped):
            self.has_own_selection |= any(p.requires_grad and p.grad is None for p in candidates)

    def compare(self) -> None:
        """Look for edits, and raise JobError for one that follows deferred clipping."""
        if (earlier := self._marks) is None:
            return
        self._marks = self._read()
        before = earlier.marks(self._marks)
        now = self._marks.marks()
        if (clipped := self._clipped_sums(now)) and clipped != self._clipped_sums(before):
            raise JobError(EDIT_AFTER_CLIP_ERROR)
        self.has_edits |= not now.items() <= before.items() if self.may_drop else now != before

    def forget(self) -> None:
        """Stop comparing until the next backward pass."""
        self._marks = None
        self._stop_reads()

    def _stop_reads(self) -> None:
        if self.reads is not None:
            self.reads.stop()

    def _read(self) -> _Reading:
        self._stop_reads()
        reading = _Reading(self._get_parameters())
        if self.reads is not None:
            self.reads.start(self._get_parameters())
        return reading

    def _clipped_sums(self, marks: dict[int, _Mark]) -> list[int | bytes]:
        return [mark.checksum for key, mark in marks.items() if key in self._clipped]


def checksum(gradient: Tensor) -> Tensor:
    """Add up the bits as integers, because a sum of floats would round small edits away."""
    values = gradient.detach()
    values = torch.view_as_real(values.resolve_conj()) if values.is_complex() else values
    dtype = _INTEGERS[values.element_size()]
    return values.view(dtype).sum(dtype=dtype)


@contextmanager
def rescaling() -> Iterator[None]:
    """Let Coterie or a gradient scaler multiply this thread's gradients, which is not an edit."""
    if (watch := _current.get(None)) is None:
        yield
        return
    with watch.paused():
        yield


@functools.wraps(_unscale)
def _watched_unscale(self: Any, optimizer: Any) -> None:
    if self.is_enabled():
        with rescaling():
            _unscale(self, optimizer)


@functools.wraps(_register_hook)
def _register_counted_hook(self: Tensor, hook: Callable[[Tensor], Any]) -> Any:
    """Count the calls of the script's hooks on activations, which the graph does not show."""

    def counted(gradient: Tensor) -> Any:
        global _num_hook_calls
        _num_hook_calls += 1
        return hook(gradient)

    owner = getattr(getattr(hook, "func", hook), "__module__", None)
    is_operator = owner in ("torch", "torch.nn.functional")  # as in `partial(torch.clamp, ...)`
    is_counted = (is_operator or is_user_module(owner)) and not self.is_leaf
    return _register_hook(self, counted if is_counted else hook)  # type: ignore[no-untyped-call]
