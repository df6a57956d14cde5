"""Computes the responses to prompts with images, one at a time, with the model's own `generate`.

Each family has its own rules for the positions and masks of images, and `generate` is the only
public way to apply them. It runs in a greenlet that pauses before each token, so that the engine
samples as usual and other responses go on in between.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

from coterie.llm.generation.scheduler import Batch, Change, Chunk, Release
from coterie.machine.dependencies.torch_modules import base_model, device_of


class ImageResponses:
    """Takes the sequences with images out of the scheduler's batches, and computes them."""

    def __init__(self, module: Any, context_tokens: int) -> None:
        self._module = module
        self._context_tokens = context_tokens
        self._running: dict[int, _Generation] = {}
        self._held: list[Change] = []  # of other sequences, until a batch has one of their chunks

    def clear(self) -> None:
        """Free all caches. A sequence that is scheduled again starts over."""
        self._held.clear()
        for sequence_id in [*self._running]:
            self.stop(sequence_id)

    def take(self, batch: Batch, ids: Collection[int]) -> tuple[Batch, list[Chunk]]:
        """Remove the chunks of `ids` from a batch, and return the rest together with them."""
        for change in batch.changes:
            if change.id not in ids:
                self._held.append(change)
            elif isinstance(change, Release):
                self.stop(change.id)
        own = [chunk for chunk in batch.chunks if chunk.id in ids]
        if not (others := tuple(chunk for chunk in batch.chunks if chunk.id not in ids)):
            return Batch((), ()), own
        changes = tuple(self._held)
        self._held = []
        return Batch(changes, others), own

    @torch.inference_mode()
    def logits(self, chunk: Chunk, inputs: Any) -> Tensor:
        """Return the logits after a chunk. The first chunk of a sequence has its whole prompt."""
        tokens = chunk.tokens
        if chunk.start == 0:
            self._running[chunk.id] = _Generation(self._module, inputs, self._context_tokens)
            self._running[chunk.id].step(None)
            tokens = tokens[len(inputs.tokens) :]
        for token in tokens:
            self._running[chunk.id].step(token)
        return self._running[chunk.id].logits_V

    @torch.inference_mode()  # `generate` restores the mode in which it has started.
    def stop(self, sequence_id: int) -> None:
        """Free the cache of a sequence, if it has images."""
        if (generation := self._running.pop(sequence_id, None)) is not None:
            generation.lane.throw()


class _Generation:
    """A paused call of `generate`."""

    logits_V: Tensor

    def __init__(self, module: Any, inputs: Any, context_tokens: int) -> None:
        self._model: Any = base_model(module)
        tokens_T = torch.tensor(inputs.tokens, device=device_of(module))
        self.lane = greenlet(
            lambda _: module.generate(
                **inputs.arguments(tokens_T, self._model.dtype),
                logits_processor=[self._choose],
                max_new_tokens=context_tokens - len(tokens_T),
                **_PLAIN_SETTINGS,
            )
        )
        # Some models keep the offset of an image's positions in an attribute.
        self._holders = [self._model, *self._model.children()]
        self._state = _tensor_attributes(self._holders)

    def step(self, token: int | None) -> None:
        """Compute the logits after the prompt, or after one more token."""
        others = _tensor_attributes(self._holders)
        _assign(self._holders, self._state)
        try:
            with self._model.register_forward_hook(self._keep_logits):
                self.lane.switch(token)
        finally:
            self._state = _tensor_attributes(self._holders)
            _assign(self._holders, others)
        if self.lane.dead:
            raise RuntimeError("a stopping criterion of its generation config has ended the call")

    def _keep_logits(self, module: nn.Module, inputs: object, output: Any) -> None:
        self.logits_V = output.logits[0, -1]

    def _choose(self, input_ids: Tensor, scores_1V: Tensor) -> Tensor:
        engine = getcurrent().parent
        assert engine is not None
        token = engine.switch()
        forced_1V = torch.full_like(scores_1V, -torch.inf)
        forced_1V[0, token] = 0
        return forced_1V


_PLAIN_SETTINGS = {
    **dict.fromkeys(("max_length", "max_time", "eos_token_id", "cache_implementation")),
    **{"do_sample": False, "num_beams": 1, "num_return_sequences": 1, "pad_token_id": 0},
    "use_cache": True,
}


def _tensor_attributes(modules: Sequence[nn.Module]) -> list[dict[str, Tensor]]:
    return [{n: v for n, v in vars(each).items() if isinstance(v, Tensor)} for each in modules]


def _assign(modules: Sequence[nn.Module], state: Sequence[dict[str, Tensor]]) -> None:
    for module, current, wanted in zip(modules, _tensor_attributes(modules), state, strict=True):
        vars(module).update(dict.fromkeys(current) | wanted)
