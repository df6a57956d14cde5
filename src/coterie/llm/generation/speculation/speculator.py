"""Adds drafts to the batches of a whole or split model, and measures what they cost."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from time import perf_counter
from typing import NamedTuple

from coterie.errors import quoted
from coterie.llm.generation.base_engine import Response
from coterie.llm.generation.request import Draft
from coterie.llm.generation.scheduler import Batch, Scheduler
from coterie.llm.generation.speculation.draft_model import DraftModel, Drafts
from coterie.llm.generation.speculation.lookup import Lookup
from coterie.llm.generation.speculation.policy import Acceptance, PassCosts, plan_drafts

MAX_DRAFT_TOKENS = 15
MAX_PASS_TOKENS = 64  # with drafts, because the logits of each can take a megabyte
MODEL_PRIOR = 0.7  # the initial acceptance rate of a draft model

_LOGGER = logging.getLogger("coterie.serving")


class Speculation(NamedTuple):
    """A batch with its drafts by request id. `finish` is called once its tokens are sampled."""

    batch: Batch
    drafts: Mapping[int, Draft] = {}
    finish: Callable[[], None] = lambda: None


@dataclass
class _History:
    """Measures how predictable one response is, so that no text affects another's drafts."""

    num_tokens: int
    lookup: Lookup = field(default_factory=Lookup)
    model: Acceptance = field(default_factory=lambda: Acceptance(MODEL_PRIOR))
    model_draft: tuple[int, ...] = ()

    def follow(self, tokens: list[int]) -> None:
        self.lookup.follow(tokens)
        for token in tokens[self.num_tokens :]:
            is_right = self.model_draft[0] == token if self.model_draft else None
            self.model.add(is_right)
            self.model_draft = self.model_draft[1:] if is_right else ()
        self.num_tokens = len(tokens)


@dataclass
class Speculator:
    """Drafts for one runner or pipeline, by lookup or with a model, whichever is faster."""

    vocabulary_size: int
    is_enabled: bool = True
    model: DraftModel | None = None
    _histories: dict[int, _History] = field(default_factory=dict, init=False)
    # The keys count the sequences of a batch, and those of all batches that are in flight.
    _costs: dict[tuple[int, int], PassCosts] = field(default_factory=dict, init=False)

    def extend(
        self, batch: Batch, scheduler: Scheduler, responses: Mapping[int, Response]
    ) -> Speculation:
        """Add drafts to a batch that only decodes, before the scheduler advances."""
        decodes = (len(c.tokens) == 1 and c.needs_logits and not c.targets for c in batch.chunks)
        if not (self.is_enabled and batch.chunks and all(decodes)):
            return Speculation(batch)
        self._histories = {key: h for key, h in self._histories.items() if key in responses}
        if (load := (len(batch.chunks), len(scheduler.running))) not in self._costs:
            self._costs[load] = PassCosts(len(batch.chunks))
        costs = self._costs[load]
        proposed = dict[int, Draft]()
        rooms = {chunk.id: self._follow(responses[chunk.id], scheduler) for chunk in batch.chunks}
        max_drafted = min(scheduler.max_batch_tokens, MAX_PASS_TOKENS) - len(rooms)
        if max_drafted > 0 and not costs.needs_plain_pass:
            proposed = self._propose(rooms, costs, max_drafted, responses)
        start_s = perf_counter()
        drafts = {key: _constrained(each, responses[key]) for key, each in proposed.items()}
        chunks = tuple(c.with_draft(drafts.get(c.id, Draft()).tokens) for c in batch.chunks)
        num_drafted = sum(chunk.num_drafted for chunk in chunks)
        return Speculation(
            Batch(batch.changes, chunks),
            drafts,
            lambda: costs.add_pass(num_drafted, perf_counter() - start_s),
        )

    def clear(self) -> None:
        """Forget all responses, and free the draft model's caches."""
        self._histories.clear()
        if self.model is not None:
            self.model.clear()

    def _follow(self, response: Response, scheduler: Scheduler) -> int:
        """Read a response's new tokens, and return the greatest possible length of its draft."""
        sequence = response.sequence
        if sequence.id not in self._histories:
            self._histories[sequence.id] = _History(len(sequence.tokens))
        self._histories[sequence.id].follow(sequence.tokens)
        return scheduler.draft_room(sequence, min(MAX_DRAFT_TOKENS, response.num_remaining - 1))

    def _propose(
        self,
        rooms: Mapping[int, int],
        costs: PassCosts,
        max_drafted: int,
        responses: Mapping[int, Response],
    ) -> dict[int, Draft]:
        predicted = costs.predict(max_drafted)
        histories = [(self._histories[key], room) for key, room in rooms.items()]
        plan = plan_drafts([each.lookup.rates(room) for each, room in histories], predicted)
        if (model := self.model) is not None:
            rates = [[h.model.rate] * min(room, model.room(h.num_tokens)) for h, room in histories]
            if (other := plan_drafts(rates, predicted, costs.draft_step)).speedup > plan.speedup:
                lengths = {key: n for key, n in zip(rooms, other.lengths, strict=True) if n}
                drafts = self._run_model(model, lengths, costs, responses)
                return {key: self._from_model(key, tokens) for key, tokens in drafts.items()}
        pairs = zip(rooms, plan.lengths, strict=True)
        return {key: self._from_lookup(key, length) for key, length in pairs if length}

    def _from_lookup(self, key: int, length: int) -> Draft:
        tokens = self._histories[key].lookup.draft(length + 1 + MAX_DRAFT_TOKENS)
        return Draft(tokens[:length], following=tokens[length:])

    def _from_model(self, key: int, tokens: tuple[int, ...]) -> Draft:
        self._histories[key].model_draft = tokens
        return Draft(tuple(itertools.takewhile(lambda each: each < self.vocabulary_size, tokens)))

    def _run_model(
        self,
        model: DraftModel,
        lengths: Mapping[int, int],
        costs: PassCosts,
        responses: Mapping[int, Response],
    ) -> Drafts:
        drafts = Drafts()
        start_s = perf_counter()
        try:
            for drafts in model.steps(lengths, responses):
                end_s = perf_counter()
                if drafts:  # A pass without any has only read a prompt.
                    costs.add_draft_step(end_s - start_s)
                start_s = end_s
        except Exception as error:  # The responses do not depend on it.
            _LOGGER.warning(
                "The draft model failed (%.300s), so generation continues without it.",
                quoted(error),
            )
            model.clear()
            self.model = None
        return drafts


def _constrained(draft: Draft, response: Response) -> Draft:
    """Cut a draft where it leaves the response's grammar, and add the mask after each token."""
    if response.matcher is None:
        return draft
    masks = response.matcher.masks_after(draft.tokens)
    if len(masks) < len(draft.tokens):
        return Draft(draft.tokens[: len(masks)], masks)
    return draft._replace(masks=masks)
