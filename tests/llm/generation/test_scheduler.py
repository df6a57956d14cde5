"""The scheduler, against a runner whose caches hold the tokens themselves."""

import random

import pytest

from coterie.llm.generation.scheduler import Allocate, Batch, Scheduler, Sequence


class TokenCaches:
    """Checks that every chunk finds exactly its own prefix, and that memory stays bounded."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.tokens: dict[int, list[int]] = {}
        self.capacities: dict[int, int] = {}

    def step(self) -> Batch:
        batch = self.scheduler.schedule()
        for change in batch.changes:
            if isinstance(change, Allocate):
                source = self.tokens[change.source] if change.num_copied else []
                self.tokens[change.id] = source[: change.num_copied]
                self.capacities[change.id] = change.capacity
            else:
                del self.tokens[change.id], self.capacities[change.id]
        assert sum(self.capacities.values()) <= self.scheduler.cache_tokens
        running = {sequence.id: sequence for sequence in self.scheduler.running}
        for chunk in batch.chunks:
            cache, sequence = self.tokens[chunk.id], running[chunk.id]
            assert cache == sequence.tokens[: chunk.start]
            cache += chunk.tokens
            assert len(cache) <= self.capacities[chunk.id]
            assert chunk.needs_logits == (cache == sequence.tokens)
            if chunk.needs_logits:
                sequence.tokens.append(sum(cache) % 3)
        self.scheduler.advance(batch)
        return batch


def started(*prompts: list[int], **options) -> tuple[TokenCaches, list[Sequence]]:
    caches = TokenCaches(Scheduler(**{"cache_tokens": 1000, **options}))
    sequences = [Sequence(number, prompt) for number, prompt in enumerate(prompts)]
    for sequence in sequences:
        caches.scheduler.add(sequence)
    return caches, sequences


def sizes(batch: Batch) -> dict[int, int]:
    return {chunk.id: len(chunk.tokens) for chunk in batch.chunks}


def test_a_long_prompt_is_read_in_chunks_while_others_decode():
    caches, _ = started([1] * 3, [2] * 20, max_batch_tokens=10)
    batches = [sizes(caches.step()) for _ in range(4)]
    assert batches == [{0: 3, 1: 7}, {0: 1, 1: 9}, {0: 1, 1: 4}, {0: 1, 1: 1}]


def test_the_next_turn_of_a_chat_takes_over_the_cache():
    caches, (first,) = started([1] * 40)
    caches.step()
    caches.scheduler.remove(first)
    caches.scheduler.add(second := Sequence(1, [*first.tokens, 7, 7]))
    assert sizes(caches.step()) == {1: 11}
    assert (second.num_reused, list(caches.tokens)) == (32, [1])


def test_a_shared_system_prompt_is_copied_and_leaves_the_other_chat_cached():
    caches, (first,) = started([1] * 16 + [2] * 30)
    caches.step()
    caches.scheduler.remove(first)
    caches.scheduler.add(Sequence(1, [1] * 16 + [3] * 30))
    assert sizes(caches.step()) == {1: 30}
    assert list(caches.tokens) == [0, 1]


def test_the_youngest_sequence_is_preempted_and_continues_later():
    caches, (old, young) = started([1] * 4, [2] * 4, cache_tokens=8, block_tokens=4)
    assert [sizes(caches.step()) for _ in range(2)] == [{0: 4, 1: 4}, {0: 1}]
    assert list(caches.scheduler.waiting) == [young]
    caches.scheduler.remove(old)
    assert sizes(caches.step()) == {1: 5}


@pytest.mark.parametrize("splits_prompts", [True, False])
def test_random_traffic_finishes_within_the_bounds(splits_prompts):
    for seed in range(40):
        rng = random.Random(seed)
        limits = {"cache_tokens": rng.choice([70, 150, 400]), "max_running": rng.choice([1, 3, 8])}
        options = {"max_batch_tokens": rng.choice([2, 30]), "block_tokens": rng.choice([4, 32])}
        caches, _ = started(**limits, **options, splits_prompts=splits_prompts)
        scheduler, lengths = caches.scheduler, {}
        for number in range(3000):
            if number < 60 and rng.random() < 0.3:
                prompt = [1] * rng.randrange(40) + [rng.randrange(2)] * rng.randrange(1, 20)
                scheduler.add(sequence := Sequence(number, prompt))
                lengths[sequence] = rng.randrange(len(prompt) + 1, 71)
            if lengths:
                assert caches.step().chunks
                assert len(scheduler.running) <= scheduler.max_running
            for sequence, length in list(lengths.items()):
                if len(sequence.tokens) == length or rng.random() < 0.005:
                    scheduler.remove(sequence)
                    del lengths[sequence]
        assert not lengths
