"""Divides the model calls that a script makes without gradients between two epochs.

Scripts need not agree there: one may evaluate while another saves, or waits for the first. So an
agent sends its rows of each call, waits only for a limited time for the other rows, and computes
the whole call if they do not come. A call that is not divided gives the same result.

Every agent also computes the first row, whose outputs show that all have the same weights.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.machine.dependencies.torch_internals import (
    BatchNorm,
    global_user_hooks,
    has_forward_hooks,
    tree_flatten,
    tree_unflatten,
    uncompiled,
)
from coterie.scripts.user_loop.calls.call_parts import CallPart, in_order_of_rows
from coterie.scripts.user_loop.calls.call_trial import CallPlan, Indivisible, is_close, plan_call
from coterie.scripts.user_loop.calls.outputs import Role
from coterie.scripts.user_loop.calls.rows import Arguments, OwnRows
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.step_collectives import EvaluationPeers
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.scripts.user_loop.thread_handoff import EpochRequest, LoopRequest

MIN_ROWS = 8  # Fewer gain nothing, because every agent also computes the first one.
MAX_SENT_BYTES = 2**24
PATIENCE_S = 1.0  # that an evaluation may wait beyond the time that dividing has saved it
MAX_FAILURES = 3  # evaluations in a row, after which dividing is given up

_plain_call = nn.Module.__call__
_active: dict[tuple[int, int], DividedEvaluation] = {}  # by the script's process and thread


def _thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _call(module: nn.Module, *args: Any, **options: Any) -> Any:
    """Replaces `nn.Module.__call__`. A hook would be saved, copied and exported with the model."""
    evaluation = None if torch.compiler.is_compiling() else _active.get(_thread())
    if evaluation is not None and evaluation.may_divide(module):
        return evaluation.call(module, args, options)
    return _plain_call(module, *args, **options)


def divide_evaluations(loop: ScriptLoop, get_peers: Callable[[], EvaluationPeers | None]) -> None:
    """Divide the calls that a script makes while its worker waits for the next epoch."""
    evaluation = DividedEvaluation(loop.model, get_peers)

    def begin(request: LoopRequest) -> None:
        if isinstance(request, EpochRequest) and loop.calls is not None:
            evaluation.begin(request.data_epoch, loop.calls.usual_share)

    loop.handoff.after_answer.append(begin)
    loop.handoff.before_answer.append(evaluation.end)


class DividedEvaluation:
    """The evaluations of one script. Each goes from `begin` to `end`."""

    def __init__(self, model: nn.Module, get_peers: Callable[[], EvaluationPeers | None]) -> None:
        is_container = isinstance(model, nn.ModuleList | nn.ModuleDict)
        models = model.children() if is_container else [model]
        self._model_ids = {id(each) for each in models if uncompiled(each) is each}
        self._get_peers = get_peers
        self._peers: EvaluationPeers | None = None  # while they expect a call or the end
        self._plans: dict[Hashable, CallPlan | None] = {}
        self._share = Share()
        self._epoch = self._num_failures = 0
        self._credit_s = 0.0  # for which this evaluation may still wait
        self._is_in_call = False

    def begin(self, epoch: int, share: Share) -> None:
        """Divide the calls that the script makes before it begins this epoch."""
        if (peers := self._get_peers()) is None:
            return
        self._peers = peers
        self._epoch = epoch
        self._share = share
        self._credit_s = PATIENCE_S
        if self._num_failures >= MAX_FAILURES or nn.Module.__call__ not in (_plain_call, _call):
            self.end()
            return
        _active[_thread()] = self
        nn.Module.__call__ = _call  # type: ignore[method-assign]

    def end(self) -> None:
        """Tell the other agents that this one computes all further calls whole."""
        peers, self._peers = self._peers, None
        if peers is None:
            return
        _active.pop(_thread(), None)
        if not _active and nn.Module.__call__ is _call:
            nn.Module.__call__ = _plain_call  # type: ignore[method-assign]
        peers.send(CallPart(epoch=self._epoch).encode())
        for name in peers.names:  # A script that never evaluates must not collect these messages.
            while peers.receive(name, 0.0) is not None:
                continue

    def may_divide(self, module: nn.Module) -> bool:
        """Return whether this is the script's own call of its model, without gradients."""
        if id(module) not in self._model_ids or self._is_in_call or torch.is_grad_enabled():
            return False
        return not torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]

    def call(self, module: nn.Module, args: Any, options: Any) -> Any:
        """Return the outputs of a call."""
        self._is_in_call = True
        try:
            arguments = Arguments(args, options)
            if plan := self._plan(module, arguments):
                if (outputs := self._divide(module, arguments, plan)) is not None:
                    self._num_failures = 0
                    return outputs
                self._num_failures += 1
                self.end()
            return _plain_call(module, *args, **options)
        finally:
            self._is_in_call = False

    def _plan(self, module: nn.Module, arguments: Arguments) -> CallPlan | None:
        if arguments.num_rows < MIN_ROWS or not arguments.are_plain:
            return None
        layers = [*module.modules()]
        uses_batch = any(isinstance(each, BatchNorm) and each.training for each in layers)
        if uses_batch or global_user_hooks() or any(map(has_forward_hooks, layers)):
            return None
        key = id(module), tuple(each.training for each in layers), arguments.kind
        if key not in self._plans:
            try:
                plan = plan_call(module, arguments, has_gradient=False)
            except Indivisible:
                plan = None
            is_usable = plan and not plan.is_random and {*plan.roles} <= {Role.ROWS, Role.PLAIN}
            self._plans[key] = plan if is_usable else None
        return self._plans[key]

    def _divide(self, module: nn.Module, arguments: Arguments, plan: CallPlan) -> Any:
        """Return the outputs of the whole call, or None if this agent has to compute it."""
        [own] = self._share.slices([arguments.num_rows])
        indices = [0, *range(own.start, own.stop)]
        indices += [0] * (plan.min_rows - len(indices))
        began_s = time.monotonic()
        try:
            args, options = arguments.select(torch.tensor(indices))
            leaves, structure = tree_flatten(_plain_call(module, *args, **options))
            pairs = enumerate(zip(leaves, plan.roles, strict=True))
            by_row = {
                at: leaf.unflatten(0, (len(indices), -1))
                for at, (leaf, role) in pairs
                if role is Role.ROWS
            }
        except Exception:  # the script's code may raise anything
            log_fallback("The model failed on a part of a batch.")
            return None
        if sum(each.nbytes for each in by_row.values()) > MAX_SENT_BYTES:
            return None
        shapes = [each.shape[1:] for each in by_row.values()]
        part = CallPart.of(arguments, OwnRows(own.start, own.stop), shapes).carrying(by_row)
        self._credit_s += (time.monotonic() - began_s) * (arguments.num_rows / len(indices) - 1)
        parts = in_order_of_rows(self._exchange(part), arguments.num_rows)
        if not parts or not all(_has_first_row(each, by_row) for each in parts):
            return None
        for at in by_row:
            leaves[at] = _concatenate(parts, at, like=leaves[at])
        return tree_unflatten(leaves, structure)

    def _exchange(self, own: CallPart) -> list[CallPart]:
        """Return all agents' parts of this call, or none if one is late or differs."""
        assert self._peers is not None
        self._peers.send(replace(own, epoch=self._epoch).encode())
        parts = [own]
        for name in self._peers.names:
            part = self._receive(name)
            if not own.is_of_same_call(part):
                return []
            parts.append(part)
        return parts

    def _receive(self, name: str) -> CallPart:
        assert self._peers is not None
        while True:
            began_s = time.monotonic()
            data = self._peers.receive(name, max(0.0, self._credit_s))
            self._credit_s -= time.monotonic() - began_s
            if data is None:
                return CallPart()
            if (part := CallPart.decode(data)).epoch == self._epoch:
                return part


def _has_first_row(part: CallPart, own: Mapping[int, Tensor]) -> bool:
    """Compare an agent's first row with this agent's, whose other rows set the scale."""
    return all(
        is_close(rows, torch.cat([part.outputs[at][:1].to(rows), rows[1:]]))
        for at, rows in own.items()
    )


def _concatenate(parts: Sequence[CallPart], at: int, like: Tensor) -> Tensor:
    """Return an output of the whole call. Each part begins with the first row."""
    rows = [part.outputs[at][1 : 1 + part.stop - part.start].to(like.dtype) for part in parts]
    return torch.cat(rows).flatten(0, 1).to(like.device)
