"""Drafts tokens with a small model that has the vocabulary of the large one.

It samples with the request's seed. Both models then draw the same random numbers at each position,
and usually choose the same token where their distributions are similar.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from coterie.llm.generation.base_engine import Response, model_context_tokens
from coterie.llm.generation.cache_layout import CacheBudget
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.request import Draw, Limits, Sampled
from coterie.llm.generation.scheduler import Batch, Chunk, Scheduler, Sequence
from coterie.llm.generation.whole_model import whole_model_runner
from coterie.machine.compute.torch_device import free_bytes
from coterie.machine.dependencies.torch_modules import base_model

CACHE_SHARE = 0.1  # of the device's free memory

Drafts = dict[int, tuple[int, ...]]  # by request id


class DraftModel:
    """A small model with its own caches, which only one engine may use.

    Raises:
        UnsupportedModel: If no runner reproduces what the module generates.
    """

    def __init__(self, module: Any) -> None:
        model: Any = base_model(module)
        config = model.config.get_text_config()
        limits = Limits(model_context_tokens(config), config.vocab_size)
        self._runner = whole_model_runner(module, limits).runner
        budget = CacheBudget(self._runner.layout, int(CACHE_SHARE * free_bytes(model.device.type)))
        self._scheduler = Scheduler(budget.longest(limits.context_tokens), budgets=(budget,))
        self._vocabulary_size = limits.vocabulary_size
        self._sequences: dict[int, Sequence] = {}

    @property
    def can_rewind(self) -> bool:
        """Whether its caches can drop rejected tokens, without which it is of no use."""
        return self._runner.layout.can_draft(1)

    def room(self, num_tokens: int) -> int:
        """Return how many tokens fit into its context after a sequence of this length."""
        return max(0, self._scheduler.cache_tokens - num_tokens)

    def steps(
        self, lengths: Mapping[int, int], responses: Mapping[int, Response]
    ) -> Iterator[Drafts]:
        """Yield the drafts after each pass, until they have the wanted lengths.

        A call reads only one chunk of a long prompt, whose response gets no draft until later.
        """
        self._follow(lengths, responses)
        batch = self._scheduler.schedule()
        drafts = Drafts()
        self._scheduler.advance(batch)
        while batch.chunks:
            chunks = []
            for key, token in self._sample(batch, responses, drafts):
                if key in lengths:
                    draft = drafts[key] = (*drafts.get(key, ()), token)
                    room = self._scheduler.draft_room(self._sequences[key], lengths[key] - 1)
                    if len(draft) <= room:
                        chunks.append(self._continue(self._sequences[key], draft))
            yield drafts
            batch = Batch((), tuple(chunks))

    def clear(self) -> None:
        """Free all caches."""
        self._scheduler = replace(self._scheduler)
        self._sequences = {}
        self._runner.clear()

    def _follow(self, lengths: Mapping[int, int], responses: Mapping[int, Response]) -> None:
        for key in self._sequences.keys() - responses.keys():
            self._scheduler.remove(self._sequences.pop(key))
        for key in lengths:
            known = self._sequences[key].tokens if key in self._sequences else []
            # Models with one tokenizer may still pad their vocabularies to different sizes.
            new = responses[key].sequence.tokens[len(known) :]
            known += (min(token, self._vocabulary_size - 1) for token in new)
            if key not in self._sequences:
                self._sequences[key] = Sequence(key, known, adapter=responses[key].request.adapter)
                self._scheduler.add(self._sequences[key])

    def _continue(self, sequence: Sequence, draft: tuple[int, ...]) -> Chunk:
        # A full window can return only to a position within its last chunk.
        limit = self._runner.layout.rewind_tokens
        sequence.draft = draft
        is_full = limit is not None and len(sequence.tokens) + len(draft) > limit
        num_kept = 0 if is_full else len(draft) - 1
        return Chunk(sequence.id, len(sequence.tokens) + num_kept, draft[num_kept:], True)

    @torch.inference_mode()
    def _sample(
        self, batch: Batch, responses: Mapping[int, Response], drafts: Drafts
    ) -> list[tuple[int, int]]:
        keys = [chunk.id for chunk in batch.chunks if chunk.needs_logits]
        rows = []
        for key, logits_V in zip(keys, self._runner.run(batch)[0], strict=True):
            request, draft = responses[key].request, drafts.get(key, ())
            biases = tuple(each for each in request.sampling.logit_bias if each[0] < len(logits_V))
            sampling = replace(request.sampling, logit_bias=biases)
            tokens = [*self._sequences[key].tokens, *draft]
            mask = None if draft else responses[key].mask
            rows.append((logits_V, Draw(sampling, tokens, len(request.prompt), None, mask)))
        chosen = zip(keys, choose_tokens(rows), strict=True)
        return [(key, each.token) for key, each in chosen if isinstance(each, Sampled)]
