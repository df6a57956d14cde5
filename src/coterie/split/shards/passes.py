"""Runs a part of a model's forward pass, without knowing the model's code.

Every shard calls the model's own `forward`, which prepares masks and position embeddings as usual.
The blocks of other shards return at once, the first own block receives the hidden state of the
previous shard, and an exception ends the pass after the last own block.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from coterie.errors import JobError
from coterie.llm.models.seeds import seeded

Forward = Callable[[], Any]  # calls the whole model
Key = int | str  # the position or the name of an argument; the hidden state has position 0
Arguments = dict[Key, Any]
TUPLE_LENGTHS = (0, 2, 3)  # of a block's output, where 0 stands for a plain tensor


class _Finished(BaseException):
    """Ends a pass. It is no Exception, so that the model cannot catch it by accident."""


@dataclass
class _Pass:
    hidden: Any  # None until the first block is reached
    blocks: range  # those that are computed
    seed: int = 0
    recomputes: bool = False
    stop_before: int | None = None
    num_calls: int = 0
    states: list[Tensor] | None = None  # collects the hidden states of a whole pass
    calls: list[Arguments] | None = None  # collects the arguments of every block
    side_inputs: Mapping[int, Arguments] = field(default_factory=dict)  # by block


class PartialPasses:
    """Takes over a model's blocks, which must run once each and pass on a hidden state."""

    def __init__(self, model: nn.Module, blocks: Sequence[nn.Module], own: range) -> None:
        self._model = model
        self.own = own
        self._num_blocks = len(blocks)
        # A server interleaves the passes of several sequences, each in its own context.
        self._pass: ContextVar[_Pass | None] = ContextVar("pass", default=None)
        self._tuple_length = 0
        for index, block in enumerate(blocks):
            block.forward = functools.partial(self._visit, index, block.forward)

    @property
    def is_before_blocks(self) -> bool:
        """Whether a pass is running that has not reached the first block."""
        return (current := self._pass.get()) is not None and not current.num_calls

    def detect_outputs(self, forward: Forward) -> None:
        """Find out whether the model expects a tensor or a tuple from a block."""
        with torch.no_grad():
            hidden = self.before(forward)
            for length in TUPLE_LENGTHS if self._num_blocks > 1 else ():
                self._tuple_length = length
                try:
                    received = self._run(forward, _Pass(hidden, range(0), stop_before=1))
                except AttributeError, IndexError, RuntimeError, TypeError, ValueError:
                    continue
                if _is_same(received, hidden):
                    return
        if self._num_blocks > 1:
            raise _not_a_chain()

    def before(self, forward: Forward, seed: int = 0) -> Tensor:
        """Return the input of the model's first block."""
        hidden: Tensor = self._run(forward, _Pass(None, range(0), seed, stop_before=0))
        return hidden

    def block_arguments(self, forward: Forward, num_blocks: int, seed: int = 0) -> list[Arguments]:
        """Return the arguments of the leading blocks, of which none is computed."""
        calls: list[Arguments] = []
        self._run(forward, _Pass(None, range(0), seed, stop_before=num_blocks - 1, calls=calls))
        return calls

    def through(
        self,
        forward: Forward,
        hidden: Tensor,
        recomputes: bool,
        seed: int,
        side_inputs: Mapping[int, Arguments] | None = None,
    ) -> Tensor:
        """Run the own blocks. With `recomputes`, autograd keeps only the input of each.

        `side_inputs` replaces some of the arguments that the model passes to each block.
        """
        if not self.own:
            return hidden
        current = _Pass(hidden.clone(), self.own, seed, recomputes, side_inputs=side_inputs or {})
        output: Tensor = self._run(forward, current)
        return output

    def after(self, forward: Forward, hidden: Tensor, seed: int = 0) -> Any:
        """Return the model's output, given the output of its last block."""
        return self._run(forward, _Pass(hidden.clone(), range(0), seed))

    def whole(self, forward: Forward, seed: int = 0) -> tuple[Any, list[Tensor]]:
        """Return the model's output, and its hidden states before and after each block."""
        states: list[Tensor] = []
        current = _Pass(None, range(self._num_blocks), seed, states=states)
        return self._run(forward, current), states

    def _run(self, forward: Forward, current: _Pass) -> Any:
        token = self._pass.set(current)
        try:
            with seeded(current.seed, "ends") if self._model.training else nullcontext():
                outputs = forward()
        except _Finished:
            return current.hidden
        finally:
            self._pass.reset(token)
        if current.num_calls != self._num_blocks:
            raise _not_a_chain()
        return outputs

    def _visit(self, index: int, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (current := self._pass.get()) is None:
            return forward(*args, **kwargs)
        arguments = by_key(args, kwargs)
        if index != current.num_calls or not isinstance(hidden := arguments.get(0), Tensor):
            raise _not_a_chain()
        current.num_calls += 1
        if current.calls is not None:
            current.calls.append(arguments)
        if index == current.stop_before:
            current.hidden = hidden
            raise _Finished
        if index and not _is_same(hidden, current.hidden):
            raise _not_a_chain()
        if current.hidden is None:
            current.hidden = hidden
            if current.states is not None:
                current.states.append(hidden.clone())
        others: Sequence[Any] = ()
        if index in current.blocks:
            arguments |= current.side_inputs.get(index, {})
            current.hidden, *others = self._compute(
                index, lambda hidden: call_with(forward, {**arguments, 0: hidden}), current
            )
            if current.states is not None:
                current.states.append(current.hidden.clone())
            elif index == current.blocks[-1]:
                raise _Finished
        if self._tuple_length:
            return current.hidden, *others, *[None] * (self._tuple_length - 1 - len(others))
        return current.hidden

    def _compute(self, index: int, block: Callable[[Tensor], Any], current: _Pass) -> Any:
        """Return the outputs of a block as a tuple."""
        seed = current.seed
        is_training = self._model.training
        recomputes = current.recomputes and torch.is_grad_enabled()

        def compute(hidden: Tensor) -> Any:
            with seeded(seed, index) if is_training else nullcontext():
                outputs = block(hidden.clone() if recomputes else hidden)  # it may work in place
            return (outputs,) if isinstance(outputs, Tensor) else outputs[:]

        if not recomputes:
            return compute(current.hidden)
        return checkpoint(compute, current.hidden, use_reentrant=False, preserve_rng_state=False)


def by_key(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
    """Return the arguments of a block in one dictionary."""
    arguments: Arguments = {**dict(enumerate(args)), **kwargs}  # type: ignore[dict-item]
    if not args and "hidden_states" in kwargs:
        arguments[0] = arguments.pop("hidden_states")
    return arguments


def call_with(function: Callable[..., Any], arguments: Arguments) -> Any:
    """Call a function with the result of `by_key`."""
    kwargs = {key: value for key, value in arguments.items() if isinstance(key, str)}
    return function(*(arguments[n] for n in range(len(arguments) - len(kwargs))), **kwargs)


def _is_same(found: Tensor, hidden: Tensor) -> bool:
    """Return whether a tensor is the hidden state, or a view of all of it."""
    return found is hidden or (
        found.requires_grad == hidden.requires_grad and found.is_set_to(hidden)
    )


def _not_a_chain() -> JobError:
    return JobError(
        "This model cannot be split, because it does not call each block once, in order, with the "
        "output of the previous block as its first argument. Use an agent that can hold all of it."
    )
