"""The scheduler, against a runner whose caches hold the tokens themselves."""

import random

import pytest

from coterie.llm.generation.cache_layout import CacheBudget, CacheLayout
from coterie.llm.generation.scheduler import Allocate, Batch, Scheduler, Sequence, Snapshots
from coterie.llm.models.cache_size import CacheSize

FULL = CacheLayout()
WHOLE_PROMPTS = CacheLayout(splits_prompts=False)
HYBRID = CacheLayout((CacheSize(token_values=1), CacheSize(state_values=5)), rewind_tokens=0)
SLIDING = CacheLayout((CacheSize(window_values=1, window_tokens=40),), rewind_tokens=39)


class TokenCaches:
    """Checks that every chunk finds exactly its own prefix, and that memory stays bounded."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.tokens: dict[int, list[int]] = {}
        self.capacities: dict[int, int] = {}
        self.snapshots: dict[int, set[int]] = {}

    def apply(self, change) -> None:
        key = change.id
        if isinstance(change, Snapshots):
            assert set(change.positions) - self.snapshots[key] <= {len(self.tokens[key])}
            self.snapshots[key] = set(change.positions)
        elif isinstance(change, Allocate):
            source = self.tokens[change.source] if change.num_copied else []
            if change.source != key:
                assert change.num_copied % 16 == 0
                for layout, _ in self.scheduler.budgets:
                    can_cut = layout.rewind_tokens is None or len(source) <= layout.rewind_tokens
                    assert can_cut or change.num_copied in self.snapshots[change.source]
            self.tokens[key], self.capacities[key] = source[: change.num_copied], change.capacity
            self.snapshots.setdefault(key, set())
        else:
            del self.tokens[key], self.capacities[key], self.snapshots[key]

    def step(self, num_in_flight: int = 1) -> Batch:
        batch = self.scheduler.schedule(num_in_flight)
        for change in batch.changes:
            self.apply(change)
        for layout, total_bytes in self.scheduler.budgets:
            held = map(layout.num_bytes, self.capacities.values(), self.snapshots.values())
            assert sum(held) <= total_bytes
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


def num_steps_to_respond(caches: TokenCaches, sequence: Sequence, num_in_flight: int = 1) -> int:
    caches.scheduler.add(sequence)
    for number in range(1, 100):
        caches.step(num_in_flight)
        if len(sequence.tokens) > sequence.num_prompt:
            caches.scheduler.remove(sequence)
            return number
    raise AssertionError("The sequence has starved.")


@pytest.mark.parametrize("num_in_flight", [1, 3])
@pytest.mark.parametrize("cache_tokens", [10_000, 1600])  # 1600 holds only one long prompt.
def test_a_short_prompt_overtakes_long_ones(cache_tokens, num_in_flight):
    caches, _ = started(*([n] * 1300 for n in range(3)), cache_tokens=cache_tokens)
    caches.step(num_in_flight)
    assert num_steps_to_respond(caches, Sequence(3, [7] * 30), num_in_flight) == 1


def test_a_cached_history_does_not_count_as_long():
    caches, _ = started(cache_tokens=10_000)
    num_steps_to_respond(caches, chat := Sequence(0, [1] * 3000))
    caches.scheduler.add(Sequence(1, [2] * 2000))
    caches.step()
    assert num_steps_to_respond(caches, Sequence(2, [*chat.tokens, 7, 7])) == 1


@pytest.mark.parametrize("num_in_flight", [1, 3])
@pytest.mark.parametrize("limits", [{}, {"max_running": 2}, {"cache_tokens": 1408}])
def test_short_prompts_do_not_starve_long_ones(limits, num_in_flight):
    caches, long = started([0] * 1280, [1] * 1280, **{"cache_tokens": 10_000, **limits})
    scheduler = caches.scheduler
    for step in range(22):  # Alone, each takes 5 steps.
        for number in range(2 + 3 * step, 5 + 3 * step):
            scheduler.add(Sequence(number, [number] * 100))
        assert sum(sizes(caches.step(num_in_flight)).values()) <= scheduler.max_batch_tokens
        for sequence in [each for each in scheduler.running if len(each.tokens) > each.num_prompt]:
            scheduler.remove(sequence)
    assert [len(each.tokens) for each in long] == [1281, 1281]


def test_a_shorter_prompt_waits_for_a_prefix_that_it_can_copy():
    caches, _ = started([1] * 1024 + [2] * 3000, cache_tokens=10_000)
    assert num_steps_to_respond(caches, short := Sequence(1, [1] * 1024 + [3] * 9)) == 5
    assert short.num_reused == 1024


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


def turn(caches: TokenCaches, prompt: list[int], num_new: int = 1, **fields) -> Sequence:
    caches.scheduler.add(sequence := Sequence(random.getrandbits(60), [*prompt], **fields))
    while len(sequence.tokens) < len(prompt) + num_new:
        caches.step()
    caches.scheduler.remove(sequence)
    return sequence


def with_layout(layout: CacheLayout, total_bytes: int = 10_000) -> TokenCaches:
    return started(cache_tokens=3000, budgets=(CacheBudget(layout, total_bytes),))[0]


@pytest.mark.parametrize("layout", [HYBRID, SLIDING])
@pytest.mark.parametrize("num_new", [1, 24, 89, 300])
@pytest.mark.parametrize("rewritten", ["nothing", "the response's end", "the prompt's end"])
def test_overwritten_state_returns_to_a_snapshot_in_every_turn(layout, num_new, rewritten):
    caches, prompt = with_layout(layout), [*range(1000)]
    sequence = turn(caches, prompt, num_new)
    for _ in range(3):
        num_removed = {"nothing": 0, "the response's end": 3}.get(rewritten, num_new + 30)
        history = sequence.tokens[: len(sequence.tokens) - num_removed]
        sequence = turn(caches, [*history, *[7] * 40], num_new)
        assert len(history) - sequence.num_reused < 70


def test_a_system_prompt_gets_a_snapshot_when_it_appears_again():
    caches = with_layout(HYBRID)
    chats = [turn(caches, [1] * 100 + [user] * 100) for user in (2, 3, 4, 5)]
    assert [each.num_reused for each in chats] == [0, 0, 96, 96]


def test_a_window_that_is_not_yet_full_needs_no_snapshot():
    caches = with_layout(SLIDING)
    assert [turn(caches, [1] * 20 + [user] * 10).num_reused for user in (2, 3)] == [0, 16]


def test_snapshots_give_way_to_running_sequences():
    caches = with_layout(HYBRID, total_bytes=2 * HYBRID.num_bytes(128))
    caches.scheduler.add(first := Sequence(0, [1] * 100))
    caches.step(), caches.step()
    assert first.snapshots == (64,)
    caches.scheduler.add(Sequence(1, [2] * 10))
    assert (sizes(caches.step()), first.snapshots) == ({0: 1, 1: 10}, ())


def test_a_private_sequence_neither_takes_nor_leaves_a_prefix():
    caches = with_layout(FULL)
    assert [turn(caches, [1] * 40, is_private=n != 1).num_reused for n in range(3)] == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("layouts", [[FULL], [WHOLE_PROMPTS], [HYBRID], [FULL, SLIDING, HYBRID]])
def test_random_traffic_finishes_within_the_bounds(layouts):
    for seed in range(40):
        rng = random.Random(seed)
        limits = {"cache_tokens": rng.choice([140, 300, 800]), "max_running": rng.choice([1, 3, 8])}
        options = {"max_batch_tokens": rng.choice([2, 30]), "block_tokens": rng.choice([4, 32])}
        budgets = tuple(each.budget(limits["cache_tokens"], rng.choice([1, 5])) for each in layouts)
        caches, _ = started(**limits, **options, budgets=budgets)
        scheduler, lengths = caches.scheduler, {}
        for number in range(6000):
            if number < 60 and rng.random() < 0.3:
                prompt = [1] * rng.randrange(100) + [rng.randrange(2)] * rng.randrange(1, 20)
                scheduler.add(sequence := Sequence(number, prompt))
                lengths[sequence] = rng.randrange(len(prompt) + 1, 141)
            if lengths:
                assert caches.step().chunks
                assert len(scheduler.running) <= scheduler.max_running
            for sequence, length in list(lengths.items()):
                if len(sequence.tokens) == length or rng.random() < 0.005:
                    scheduler.remove(sequence)
                    del lengths[sequence]
        assert not lengths
