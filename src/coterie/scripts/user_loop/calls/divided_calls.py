"""Divides a script's model calls by rows, while its loop sees whole batches and whole outputs.

Every agent runs the loop as if it were alone, with the same random numbers, so its losses, totals
and decisions are those of one machine. Only the work inside a model call is divided. A call that
is not divided gives the same result, and only takes longer.

The agents describe each call when they send its outputs, and say when they have no further call on
a micro-batch. After the first difference, they compute the remaining calls on that micro-batch
whole. So no agent waits for a call that another one never makes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_internals import (
    global_user_hooks,
    tree_flatten,
    tree_unflatten,
    uncompiled,
    user_hooks,
)
from coterie.scripts.user_loop.calls.call_parts import CallPart, in_order_of_rows
from coterie.scripts.user_loop.calls.call_trial import (
    UNKNOWN_OUTPUT,
    CallPlan,
    Indivisible,
    plan_call,
    shares_statistics,
)
from coterie.scripts.user_loop.calls.outputs import OwnOutputs, Role, Withheld
from coterie.scripts.user_loop.calls.rows import Arguments, OwnRows
from coterie.scripts.user_loop.losses import autograd_graph as graph
from coterie.scripts.user_loop.steps.step_collectives import Peers
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.scripts.user_loop.steps.whole_batch import BatchPart, batch_norm
from coterie.training.random_state import derive_seed, seed_all, seed_torch

MAX_GATHERED_BYTES = 2**28
MAX_UNDIVIDED_STEPS = 3  # in a row, after which dividing is given up
NO_CALL = "the loop does not call the prepared model on tensors with a row for each sample"
LARGE_OUTPUTS = "the model's outputs are too large to exchange"
USED_OUTPUT = "the script uses an output of the model that is too large to exchange"
DIFFERING_CALLS = "the agents' batches or model calls differ, as with a generator without a seed"
INNER_VALUES = "the loss uses values from inside the model, besides its outputs"
HOOKS = "a hook of the script would see only a part of each batch"
OTHER_GRADIENTS = "the script computes several gradients on one batch"
RECOMPUTED_NORM = "the backward pass repeats BatchNorm"


@dataclass
class _Call:
    """The outermost model call that is running."""

    module: nn.Module
    args: tuple[Any, ...]
    options: dict[str, Any]
    arguments: Arguments | None = None  # if the call can be divided
    plan: CallPlan | None = None
    rows: OwnRows | None = None  # if it is divided
    buffers: list[tuple[Tensor, Tensor]] = field(default_factory=list)  # with their earlier values
    context: ExitStack = field(default_factory=ExitStack)


class DividedCalls:
    """The model calls of one script. Each micro-batch goes from `begin` to `backward` or `end`."""

    def __init__(
        self,
        model: nn.Module,
        seed: int,
        get_peers: Callable[[], Peers | None],
        restart: Callable[[], NoReturn],
    ) -> None:
        self._modules = _called_modules(model)
        self._norms = [layer for layer in model.modules() if shares_statistics(layer)]
        self._parameters = [*model.parameters()]
        self._run_seed = seed
        self._get_peers = get_peers
        self._restart = restart
        self.problem = ""  # why no further call is divided
        self._plans: dict[Hashable, CallPlan | Indivisible] = {}
        self._hooks = ExitStack()
        self._call: _Call | None = None
        self._peers: Peers | None = None  # while they expect a call or the end of the micro-batch
        self._share = Share()
        self.usual_share = Share()  # of the latest step that was not a small one
        self._outputs: list[graph.Node] = []  # of this micro-batch's calls that can be divided
        self._inner: list[graph.Node] = []  # the same outputs before they were gathered
        self._is_open = self._is_paused = self._is_in_backward = self._expects_backward = False
        self._num_steps = self._num_differing = 0
        self._num_calls = self._most_calls = 0  # that can be divided, on one micro-batch
        self._has_had_call = False  # that could be tested
        self.begin_step()

    def begin_step(self, *place: int) -> None:
        """Begin a step, in which all agents draw the same random numbers if its place is given."""
        self._seed = derive_seed(self._run_seed, *place)
        if place:
            seed_all(self._seed)
        self.has_divided = False  # whether this agent has only a part of the step's gradient
        self.num_exchanges = 0  # that the step needs if its calls are divided
        self.num_bytes = 0
        self._refusal = ""
        self._has_differed = self._is_watched = False

    @property
    def has_cut(self) -> bool:
        """Whether dividing has given this step a wrong gradient."""
        return self.has_divided and self.problem in (INNER_VALUES, OTHER_GRADIENTS)

    def end_step(self) -> None:
        """End a step that this agent has trained on, and give up if it had nothing to divide."""
        self.end()
        self._num_differing = self._num_differing + 1 if self._has_differed else 0
        if self._num_differing >= MAX_UNDIVIDED_STEPS:
            self.refuse(DIFFERING_CALLS)
        self._num_steps += self._is_watched  # An agent may only mirror the first steps.
        if self._num_steps >= MAX_UNDIVIDED_STEPS and not self._has_had_call:
            self.refuse(NO_CALL)
        if self._refusal and not self.num_exchanges:
            self.refuse(self._refusal)

    def refuse(self, problem: str) -> None:
        """Stop dividing model calls among agents for this run, and keep the first reason."""
        self.problem = self.problem or problem

    def begin(self, share: Share | None) -> None:
        """Begin a micro-batch. Without a share, its calls are only tested."""
        self.suspend()
        if not self._is_open:  # Otherwise, the script has only looked at a batch.
            self._peers = self._get_peers() if share is not None else None
            self._most_calls = max(self._most_calls, self._num_calls)
            self._num_calls = 0
        self._share = share or Share()
        if self._share.total >= self.usual_share.total:
            self.usual_share = self._share
        self._is_open = self._expects_backward = self._is_watched = True
        if self.problem:
            return
        for module in self._modules:
            before = module.register_forward_pre_hook(_Hook(self._before), with_kwargs=True)
            after = module.register_forward_hook(_Hook(self._after), prepend=True, with_kwargs=True)
            self._hooks.callback(before.remove)
            self._hooks.callback(after.remove)

    def suspend(self) -> None:
        """Leave the model as it is until the next `begin`, without telling the other agents."""
        self._hooks.close()
        if self._call is not None:  # The script has caught an exception of the model.
            self._call.context.close()
        self._call = None
        self._outputs = []
        self._inner = []

    def end(self) -> None:
        """Tell the other agents that this micro-batch has no further call."""
        self.suspend()
        self._is_open = False
        if self._peers is not None:
            self._exchange(CallPart(), 0)

    @contextmanager
    def backward(self, loss: Tensor, is_common: bool) -> Iterator[None]:
        """Check a backward pass, which ends the micro-batch. All agents make a common one."""
        if not self._expects_backward:
            self.refuse(OTHER_GRADIENTS)
        elif self._uses_inner_values(loss):
            self.refuse(INNER_VALUES)
        self.end()
        self._expects_backward = False
        self._is_in_backward = True
        try:
            with self._replacing_norms(self._norms if self.has_divided else [], self._repeat_norm):
                yield
        finally:
            self._is_in_backward = False
        if is_common and graph.is_scaled_for_precision(loss) and (peers := self._get_peers()):
            self._share_overflow(peers)

    # -- calls ------------------------------------------------------------------------------------

    def _before(self, module: nn.Module, args: Any, options: Any) -> Any:
        if self._call is not None or self._is_paused or not torch.is_grad_enabled():
            return None
        self._call = call = _Call(module, args, options)
        arguments = Arguments(args, options)
        if self.problem or (plan := self._plan(module, arguments)) is None:
            return None
        call.arguments, call.plan = arguments, plan
        [own] = self._share.slices([arguments.num_rows])
        rows = OwnRows(own.start, own.stop, plan.min_rows)
        inside = set(module.modules()) if self._norms else ()
        norms = [layer for layer in self._norms if layer.training and layer in inside]
        self._num_calls += 1
        self.num_exchanges += 1 + 2 * len(norms) + bool(norms)
        if (peers := self._peers) is None:
            return None
        # BatchNorm's sums need all agents to be at the same call before it begins.
        if norms and not self._exchange(CallPart.of(arguments, rows), arguments.num_rows):
            return None
        call.rows = rows
        call.buffers = [(each, each.clone()) for layer in norms for each in layer.buffers()]
        weight = self._share.fraction
        part = BatchPart(peers.sum, peers.rank, peers.num, rows.num_copies, lambda: weight)
        call.context.enter_context(self._replacing_norms(norms, partial(batch_norm, part=part)))
        # Each agent draws its own dropout, after which the loop's numbers are common again.
        call.context.enter_context(fork_random_state())
        seed_torch(derive_seed(self._seed, self.num_exchanges, peers.rank))
        return arguments.select(rows)

    def _plan(self, module: nn.Module, arguments: Arguments) -> CallPlan | None:
        # The gradient of an argument would lack the other agents' rows.
        has_gradient = any(tensor.requires_grad for tensor in arguments.tensors)
        if arguments.num_rows < 2 or has_gradient or not arguments.are_plain:
            return None
        self._has_had_call = True
        if global_user_hooks() or any(map(user_hooks, module.modules())):
            self._refusal = HOOKS
            return None
        key = id(module), module.training, arguments.kind
        if key not in self._plans:
            try:
                with self._pausing():
                    if plan := plan_call(module, arguments):
                        self._plans[key] = plan
            except Indivisible as error:
                self._plans[key] = error
        if isinstance(found := self._plans.get(key), Indivisible):
            self._refusal = str(found)
            return None
        return found

    def _after(self, module: nn.Module, args: Any, options: Any, output: Any) -> Any:
        if (call := self._call) is None or call.module is not module or self._is_paused:
            return None
        self._call = None
        call.context.close()
        if call.arguments is None or call.plan is None:
            return None
        num_rows = call.arguments.num_rows
        leaves, structure = tree_flatten(output)
        own = OwnOutputs.of(leaves, call.plan.roles, call.rows or OwnRows(0, num_rows), num_rows)
        if own is None or own.num_bytes > MAX_GATHERED_BYTES:
            self.refuse(UNKNOWN_OUTPUT if own is None else LARGE_OUTPUTS)
            return self._compute_whole(call) if call.rows else None
        self.num_bytes += own.num_bytes
        if call.rows is None:
            self._note_outputs(leaves, leaves)
            return None
        part = CallPart.of(call.arguments, call.rows, own.shapes).carrying(own.to_send())
        # Announcing the end with the outputs saves an exchange in each step.
        part = replace(part, is_last=self._num_calls == self._most_calls)
        if not (parts := self._exchange(part, num_rows)):
            return self._compute_whole(call)
        sent = [each.outputs for each in parts]
        gathered = own.gather(sent, self._share.fraction, self._check_backward)
        self.has_divided = True
        self._note_outputs(gathered, leaves)
        withheld = Withheld(self._use_withheld)
        pairs = zip(gathered, own.roles, strict=True)
        return tree_unflatten([withheld if r is Role.WITHHELD else v for v, r in pairs], structure)

    def _compute_whole(self, call: _Call) -> Any:
        for buffer, saved in call.buffers:
            buffer.copy_(saved)
        with self._pausing():
            return call.module.forward(*call.args, **call.options)

    def _exchange(self, own: CallPart, num_rows: int) -> list[CallPart]:
        """Return all agents' parts in the order of their rows, or none if their calls differ."""
        if self._peers is None:
            return []
        others = [*map(CallPart.decode, self._peers.exchange(own.encode()))]
        parts = [own, *others]
        # All agents compare all pairs, and so come to the same conclusion.
        are_same = all(a.is_of_same_call(b) for a, b in combinations(parts, 2))
        self._has_differed |= not are_same
        ordered = in_order_of_rows(parts, num_rows) if own and others and are_same else []
        if not ordered or any(part.is_last for part in parts):
            self._peers = None
        return ordered

    @contextmanager
    def _pausing(self) -> Iterator[None]:
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    @contextmanager
    def _replacing_norms(self, norms: list[Any], forward: Callable[..., Tensor]) -> Iterator[None]:
        for layer in norms:
            layer.forward = partial(forward, layer)
        try:
            yield
        finally:
            for layer in norms:
                del layer.forward

    # -- what rules out dividing ------------------------------------------------------------------

    def _note_outputs(self, outputs: list[Any], inner: list[Any]) -> None:
        self._outputs += [each.grad_fn for each in outputs if isinstance(each, Tensor)]
        self._inner += [each.grad_fn for each in inner if isinstance(each, Tensor)]

    def _uses_inner_values(self, loss: Tensor) -> bool:
        """Return whether a loss reaches into a call without passing through its outputs."""
        outputs = set(self._outputs)
        outer = {*graph.walk(loss.grad_fn, lambda node: node not in outputs)} - outputs
        if not outputs or not any(graph.kind(node) == "AccumulateGrad" for node in outer):
            return False
        inner = {node for root in set(self._inner) for node in graph.walk(root)}
        # Autocast shares the copies of parameters between calls.
        return any(graph.kind(node) not in ("AccumulateGrad", "ToCopy") for node in outer & inner)

    def _check_backward(self) -> None:
        if not self._is_in_backward:  # as with `torch.autograd.grad`
            self.refuse(OTHER_GRADIENTS)

    def _repeat_norm(self, layer: nn.Module, inputs: Tensor) -> Tensor:
        self.refuse(RECOMPUTED_NORM)
        self._restart()

    def _use_withheld(self) -> NoReturn:
        self.refuse(USED_OUTPUT)
        self._restart()

    def _share_overflow(self, peers: Peers) -> None:
        """Make every agent's gradient scaler skip the step if one of them has to."""
        gradients = [
            p.grad for p in self._parameters if p.grad is not None and not p.grad.is_sparse
        ]
        largest = nn.utils.get_total_norm(gradients, math.inf)
        if peers.sum(torch.tensor([float(not largest.isfinite())])).item() and gradients:
            gradients[0].fill_(math.inf)


def _called_modules(model: nn.Module) -> list[nn.Module]:
    """Return the model and its direct parts with parameters, and those inside containers."""
    if uncompiled(model) is not model:
        return [model]
    modules = [model]
    for child in model.children():
        is_container = isinstance(child, nn.ModuleList | nn.ModuleDict)
        modules += child.children() if is_container else [child]
    with_hooks = (each for each in modules if not isinstance(each, torch.jit.ScriptModule))
    return [*dict.fromkeys(each for each in with_hooks if any(True for _ in each.parameters()))]


@dataclass(frozen=True)
class _Hook:
    function: Callable[..., Any]

    def __call__(self, *args: Any) -> Any:
        return None if torch.compiler.is_compiling() else self.function(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        # A model that is saved or copied meanwhile gets a hook that does nothing without Coterie.
        return partial, (logging.getLogger().log, logging.NOTSET)
