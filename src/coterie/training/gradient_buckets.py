"""Sends a gradient in buckets while the backward pass is still running.

The shape suffix N stands for the trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import starmap

import torch
from torch import Tensor

from coterie.errors import Aborted
from coterie.sync.fragments import buckets
from coterie.training.parameter_vector import ParameterVector

Emit = Callable[[Tensor], None]


class BucketSender:
    """Emits each bucket once it and all earlier ones are complete, so all agents use one order."""

    def __init__(
        self,
        vector: ParameterVector,
        sent_N: Tensor,
        factor: float,
        bucket_spans: Sequence[tuple[int, slice]],
        emit: Emit,
        original_N: Tensor | None = None,
    ) -> None:
        self._vector = vector
        self._views = list(vector.layout.views(sent_N).values())
        self._sent_N = sent_N
        self._factor = factor
        self._original_N = original_N
        self._buckets = list(bucket_spans)
        self._emit = emit
        self._ready: set[int] = set()  # parameters, counted from the last
        self._num_ready = self._num_sent = 0
        self._has_late_gradient = False  # for a parameter that was sent already

    def on_gradient(self, index: int, _: Tensor) -> None:
        """Record that a parameter has its gradient, and emit the buckets that are now complete."""
        self._has_late_gradient = self._has_late_gradient or index < self._num_sent
        self._ready.add(index)
        while self._num_ready in self._ready:
            self._num_ready += 1
        self.send_ready(self._num_ready)

    def send_ready(self, num_ready: float = math.inf) -> None:
        """Emit the complete buckets, or by default all remaining ones."""
        num = len(self._views)
        while self._buckets and self._buckets[0][0] <= num_ready:
            stop, span = self._buckets.pop(0)
            which = range(num - stop, num - self._num_sent)
            missing = self._vector.copy_gradients(self._views[which.start : which.stop], which)
            self._num_sent = stop
            if self._original_N is not None:
                self._original_N[span].copy_(self._sent_N[span])
            self._sent_N[span].mul_(self._factor)
            self._vector.mark_missing(self._sent_N, which, missing)
            self._emit(self._sent_N[span])

    def send_nan(self) -> None:
        """Emit the remaining buckets as NaN, which tells every agent that this gradient is void."""
        while self._buckets:
            _, span = self._buckets.pop(0)
            self._emit(self._sent_N[span].fill_(math.nan))

    @property
    def has_changed(self) -> bool:
        """Whether a gradient has changed since it was sent."""
        if self._has_late_gradient:
            return True
        if self._original_N is None:
            return False
        vector = self._vector
        original_N = self._original_N
        first = len(self._views) - self._num_sent
        if not self._num_sent:
            return False
        pairs = zip(vector.parameters[first:], vector.spans[first:], strict=True)
        dropped = [original_N[span].any() for parameter, span in pairs if parameter.grad is None]
        runs = ((run, original_N[span]) for span, run in vector.gradient_runs(first))
        if original_N.is_cpu:
            differs = any(dropped) or not all(starmap(torch.equal, runs))
        else:  # One wait serves all of them.
            differs = bool(torch.stack([*dropped, *((a != b).any() for a, b in runs)]).any())
        # All agents see a NaN anyway.
        return differs and bool(original_N[vector.spans[first].start :].isfinite().all())


def stream_backward(
    vector: ParameterVector,
    backward: Callable[[], float],
    sent_N: Tensor,
    factor: float,
    emit: Emit,
    original_N: Tensor | None = None,
    overlaps: bool = True,
) -> tuple[float, bool]:
    """Run a backward pass, and emit `factor` times the gradient in `sent_N`, bucket by bucket.

    Every bucket is emitted whatever happens, because the other agents wait for it. If the pass
    fails, the remaining buckets are NaN and the error is raised afterwards. The gradient itself
    stays in the parameters.

    A gradient can change after it was sent: reentrant checkpointing accumulates it in several
    parts, and a user's loop may edit it, which a comparison with `original_N` reveals. The last
    bucket always waits for the end of the pass, so it is sent as NaN in these cases. Without
    `overlaps`, all buckets wait for the end of the pass.

    Returns:
        The loss, and whether a gradient changed after it was sent.
    """
    parts = buckets(vector.layout, sent_N.element_size())
    sender = BucketSender(vector, sent_N, factor, parts, emit, original_N)
    num_early = parts[-2][0] if len(parts) > 1 else 0  # the last bucket waits for the end anyway
    if not overlaps:
        num_early = 0
    for parameter in vector.parameters:
        parameter.grad = None
    hooks = [
        parameter.register_post_accumulate_grad_hook(partial(sender.on_gradient, index))  # type: ignore[no-untyped-call]
        for index, parameter in enumerate(vector.parameters[: -num_early - 1 : -1])
    ]
    try:
        loss = backward()
        if has_changed := sender.has_changed:
            sender.send_nan()
        return loss, has_changed
    except Exception:
        sender.send_nan()
        raise
    finally:
        for hook in hooks:
            hook.remove()
        sender.send_ready()


def ignore_aborts(emit: Emit) -> Emit:
    """Wrap `emit` so that an aborted sum does not raise in the middle of a backward pass.

    Buckets that could not be sent are filled with NaN, which marks the whole gradient as void.
    """
    aborts: list[Aborted] = []

    def emit_or_fill(bucket: Tensor) -> None:
        try:
            if not aborts:
                emit(bucket)
                return
        except Aborted as error:
            aborts.append(error)
        bucket.fill_(math.nan)

    return emit_or_fill
