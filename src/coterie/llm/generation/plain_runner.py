"""The plain path, which calls the model once for each sequence, with the model's own cache."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from coterie.llm.generation.scheduler import Batch, Chunk, Release
from coterie.machine.torch_modules import accepts, device_of

CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")


class PlainRunner:
    """Runs batches on any causal language model. Without a cache, it rereads every sequence."""

    splits_prompts = False  # Recurrent layers can continue their state only token by token.

    def __init__(self, model: Any, *, uses_cache: bool) -> None:
        self._model = model
        self._device = device_of(model)
        names = (name for name in CACHE_NAMES if uses_cache and accepts(model, name))
        self._cache_name = next(names, None)
        self._options = {"logits_to_keep": 1} if accepts(model, "logits_to_keep") else {}
        self._tokens: dict[int, tuple[int, ...]] = {}
        self._caches: dict[int, Any] = {}

    def run(self, batch: Batch) -> Tensor:
        """Compute a batch, and return one row of logits for each chunk."""
        for change in batch.changes:
            if isinstance(change, Release):
                self._tokens.pop(change.id, None)
                self._caches.pop(change.id, None)
        return torch.stack([self._compute(chunk) for chunk in batch.chunks])

    def clear(self) -> None:
        """Free all caches."""
        self._tokens.clear()
        self._caches.clear()

    def _compute(self, chunk: Chunk) -> Tensor:
        tokens = self._tokens[chunk.id] = self._tokens.get(chunk.id, ()) + chunk.tokens
        name, cache = self._cache_name, self._caches.get(chunk.id)
        inputs: dict[str, Any] = {**self._options, "use_cache": name is not None}
        if name is not None and cache is not None:
            tokens, inputs[name] = chunk.tokens, cache
        input_ids = torch.tensor([tokens], device=self._device)
        if cache is None:
            inputs["attention_mask"] = torch.ones_like(input_ids)
        output = self._model(input_ids=input_ids, return_dict=True, **inputs)
        if name is not None:
            self._caches[chunk.id] = output.get(name)
        logits_V: Tensor = output.logits[0, -1]
        return logits_V
