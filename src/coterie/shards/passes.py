"""Runs a part of a model's forward pass, without knowing the model's code.

Every shard calls the model's own `forward`, which prepares masks and position embeddings as usual.
The blocks of other shards return at once, the first own block receives the hidden state of the
previous shard, and an exception ends the pass after the last own block.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from coterie.errors import JobError
from coterie.llm.seeds import seeded

Forward = Callable[[], Any]  # calls the whole model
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


class PartialPasses:
    """Takes over a model's blocks, which must run once each and pass on only a hidden state."""

    def __init__(self, model: nn.Module, blocks: Sequence[nn.Module], own: range) -> None:
        self._model, self.own, self._num_blocks = model, own, len(blocks)
        self._pass: _Pass | None = None
        self._tuple_length = 0
        for index, block in enumerate(blocks):
            block.forward = functools.partial(self._visit, index, block.forward)

    def detect_outputs(self, forward: Forward) -> None:
        """Find out whether the model expects a tensor or a tuple from a block."""
        with torch.no_grad():
            hidden = self.before(forward)
            for length in TUPLE_LENGTHS if self._num_blocks > 1 else ():
                self._tuple_length = length
                try:
                    received = self._run(forward, _Pass(hidden, range(0), stop_before=1))
                except (AttributeError, IndexError, RuntimeError, TypeError, ValueError):
                    continue
                if received is hidden:
                    return
        if self._num_blocks > 1:
            raise _not_a_chain()

    def before(self, forward: Forward, seed: int = 0) -> Tensor:
        """Return the input of the model's first block."""
        hidden: Tensor = self._run(forward, _Pass(None, range(0), seed, stop_before=0))
        return hidden

    def through(self, forward: Forward, hidden: Tensor, recomputes: bool, seed: int) -> Tensor:
        """Run the own blocks. With `recomputes`, autograd keeps only the input of each."""
        if self.own:
            hidden = self._run(forward, _Pass(hidden.clone(), self.own, seed, recomputes))
        return hidden

    def after(self, forward: Forward, hidden: Tensor, seed: int = 0) -> Any:
        """Return the model's output, given the output of its last block."""
        return self._run(forward, _Pass(hidden.clone(), range(0), seed))

    def whole(self, forward: Forward, seed: int = 0) -> tuple[Any, list[Tensor]]:
        """Return the model's output, and its hidden states before and after each block."""
        states: list[Tensor] = []
        current = _Pass(None, range(self._num_blocks), seed, states=states)
        return self._run(forward, current), states

    def _run(self, forward: Forward, current: _Pass) -> Any:
        self._pass = current
        try:
            with seeded(current.seed, "ends") if self._model.training else nullcontext():
                outputs = forward()
        except _Finished:
            return current.hidden
        finally:
            self._pass = None
        if current.num_calls != self._num_blocks:
            raise _not_a_chain()
        return outputs

    def _visit(self, index: int, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (current := self._pass) is None:
            return forward(*args, **kwargs)
        if not args and "hidden_states" in kwargs:
            args = (kwargs.pop("hidden_states"),)
        if index != current.num_calls or not args or not isinstance(args[0], Tensor):
            raise _not_a_chain()
        current.num_calls += 1
        if index == current.stop_before:
            current.hidden = args[0]
            raise _Finished
        if index and args[0] is not current.hidden:
            raise _not_a_chain()
        if index == 0 and current.states is not None:
            current.hidden = args[0]
            current.states.append(args[0].clone())
        if index in current.blocks:
            current.hidden = self._compute(
                index, lambda hidden: forward(hidden, *args[1:], **kwargs), current
            )
            if current.states is not None:
                current.states.append(current.hidden.clone())
            elif index == current.blocks[-1]:
                raise _Finished
        if self._tuple_length:
            return current.hidden, *[None] * (self._tuple_length - 1)
        return current.hidden

    def _compute(self, index: int, block: Callable[[Tensor], Any], current: _Pass) -> Any:
        seed, is_training = current.seed, self._model.training
        recomputes = current.recomputes and torch.is_grad_enabled()

        def compute(hidden: Tensor) -> Any:
            with seeded(seed, index) if is_training else nullcontext():
                outputs = block(hidden.clone() if recomputes else hidden)  # it may work in place
            return outputs if isinstance(outputs, Tensor) else outputs[0]

        if not recomputes:
            return compute(current.hidden)
        return checkpoint(compute, current.hidden, use_reentrant=False, preserve_rng_state=False)


def _not_a_chain() -> JobError:
    return JobError(
        "This model cannot be split, because it does not call each block once, in order, with the "
        "output of the previous block as its first argument. Use an agent that can hold all of it."
    )
