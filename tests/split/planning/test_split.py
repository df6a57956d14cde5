import itertools
import re
from dataclasses import replace

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.model_split import DirectLink, PartSize
from coterie.split.planning.memory import fits_whole
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.split.planning.stage_costs import best_shards
from tests.support.split_plans import BLOCK, CHAT, LORA, MODEL, SHARING, machines


def shape(plan):
    return len(plan.pipelines), len(plan.pipelines[0])


@pytest.mark.parametrize("work", [LORA, CHAT])
@pytest.mark.parametrize("memory_gb", [(2, 2, 2), (1, 4, 1.5), (0.3, 16), (3, 3, 3, 3), (9, 9)])
def test_each_pipeline_holds_every_block_once_within_memory(work, memory_gb):
    plan = plan_split(MODEL, work, machines(*memory_gb))
    for pipeline in plan.pipelines:
        assert [block for stage in pipeline for block in stage.shard.blocks] == [*range(24)]
        assert [stage for stage in pipeline if stage.shard.has_ends] == [pipeline[-1]]
    assert all(stage.peak_bytes <= memory_gb[int(stage.agent[1])] * 1e9 for stage in plan.stages)
    assert len({stage.agent for stage in plan.stages}) == len(plan.stages)
    assert min(stage.bits for stage in plan.stages) >= 16
    assert sum(plan.shares) == pytest.approx(1)


@pytest.mark.parametrize(
    ("work", "cluster", "expected"),
    [
        (LORA, machines(16, 16, speeds=(1000, 1)), (1, 1)),
        (LORA, machines(16, 16), (2, 1)),
        (LORA, machines(2, 2, 2), (1, 3)),
        (CHAT, machines(3, 3, 3, 3), (2, 2)),
        (replace(LORA, trains_all=True), machines(64, 64, link_bytes_per_s=1e7), (1, 2)),
    ],
)
def test_memory_speeds_and_links_decide_the_kind_of_plan(work, cluster, expected):
    assert shape(plan_split(MODEL, work, cluster)) == expected


def test_faster_agents_get_more_blocks():
    plan = plan_split(MODEL, LORA, machines(16, 16, 16, speeds=(4, 2, 1)), num_stages=3)
    counts = {stage.agent: len(stage.shard.blocks) for stage in plan.stages}
    assert counts["m0"] > counts["m1"] > counts["m2"]


def test_the_reasons_say_when_a_plan_has_fewer_stages_than_requested():
    assert "was given" in plan_split(MODEL, LORA, machines(16, 16), 2).reasons[1]
    assert "too few agents for the 3" in plan_split(MODEL, LORA, machines(16, 16), 3).reasons[1]


def test_the_missing_memory_is_what_it_takes_to_fit():
    with pytest.raises(NotEnoughMemory, match="GB of memory is missing") as raised:
        plan_split(MODEL, LORA, machines(2, 2))
    each_gb = 2 + raised.value.missing_bytes / 2e9
    assert shape(plan_split(MODEL, LORA, machines(each_gb, each_gb))) == (1, 2)
    with pytest.raises(NotEnoughMemory):
        plan_split(MODEL, LORA, machines(each_gb - 0.02, each_gb - 0.02))
    assert plan_split(MODEL, replace(LORA, bits=8), machines(2, 2)).stages[0].bits == 8
    with pytest.raises(NotEnoughMemory, match="No agent is connected"):
        plan_split(MODEL, LORA, [], num_stages=3)


def test_a_plan_is_kept_until_an_agent_is_lost():
    cluster = machines(3, 3, 3, 3, speeds=(1, 1, 1, 0.01))
    first = plan_split(MODEL, LORA, cluster[:3], 3)
    assert plan_split(MODEL, LORA, cluster, 3, first) is first
    assert shape(plan_split(MODEL, LORA, cluster[1:3], 3, first)) == (1, 2)


@pytest.mark.parametrize("factor", [0.9, 1.1])
def test_the_link_is_the_bottleneck_below_the_stated_bandwidth(factor):
    limit = plan_split(MODEL, LORA, machines(2, 2, 2)).break_even_bytes_per_s
    plan = plan_split(MODEL, LORA, machines(2, 2, 2, link_bytes_per_s=factor * limit))
    assert plan.is_link_bound == (factor < 1)


def linked(cluster, *pairs, **link):
    """Give pairs of machines, such as "01", a direct link."""

    def links(own):
        peers = (pair.replace(own, "") for pair in pairs if own in pair)
        return tuple(DirectLink(f"m{peer}", **link) for peer in peers)

    return [replace(each, direct_links=links(each.name[1])) for each in cluster]


@pytest.mark.parametrize(
    ("pairs", "round_trips", "said"),
    [
        ((), 3.0, "no direct link between m0 and m1, and between m1 and m2"),
        (("12",), 2.5, "no direct link between"),
        (("01", "12", "02"), 2.0, "send to each other directly"),
    ],
)
def test_a_token_is_priced_along_its_route(pairs, round_trips, said):
    cluster = machines(2, 2, 2, latency_s=50.0, link_bytes_per_s=1e9)
    plan = plan_split(MODEL, CHAT, linked(cluster, *pairs, latency_s=50.0, bytes_per_s=1e9), 3)
    assert 1 / plan.tokens_per_s == pytest.approx(100 * round_trips, abs=5)
    assert said in " ".join(plan.reasons)


def test_direct_links_relieve_the_coordinator_until_they_break():
    cluster = machines(2, 2, 2, link_bytes_per_s=1e4)
    direct = linked(cluster, "01", "12", "02", latency_s=0.0, bytes_per_s=1e9)
    first = plan_split(MODEL, LORA, direct, 3)
    assert (first.is_link_bound, first.break_even_bytes_per_s) == (False, 0)
    assert plan_split(MODEL, LORA, direct, 3, first) is first
    relayed = plan_split(MODEL, LORA, cluster, 3, first)
    assert (relayed.is_link_bound, relayed.direct_pairs) == (True, ())
    assert "coordinator relays" in " ".join(relayed.reasons)


def test_the_cuts_are_those_of_an_exhaustive_search():
    costs = np.random.default_rng(0).random((3, 8, 8)) + np.tril(np.full((8, 8), np.inf))
    cuts = itertools.combinations(range(1, 7), 2)
    best = min(cuts, key=lambda c: costs[0, 0, c[0]] + costs[1, *c] + costs[2, c[1], 7])
    assert [shard.stop for shard in best_shards(list(costs))] == [*best, 7]


def test_more_stages_than_blocks_are_refused():
    with pytest.raises(JobError, match="only 24 blocks"):
        plan_split(MODEL, LORA, machines(2), 30)


def test_a_whole_model_needs_more_than_its_files():
    assert [fits_whole(MODEL, LORA, gb * 10**9) for gb in (5, 16)] == [False, True]


@pytest.mark.parametrize("work", [LORA, CHAT, replace(LORA, trains_all=True)])
def test_the_reasons_name_the_memory_that_one_agent_would_need(work):
    each_gb = 16 if getattr(work, "trains_all", False) else 2
    reasons = " ".join(plan_split(MODEL, work, machines(*[each_gb] * 3)).reasons)
    (needed_gb,) = map(float, re.findall(r"whole model, which needs ([\d.]+) GB", reasons))
    assert shape(plan_split(MODEL, work, machines(1.01 * needed_gb))) == (1, 1)
    with pytest.raises(NotEnoughMemory):
        plan_split(MODEL, work, machines(0.99 * needed_gb))


@pytest.mark.parametrize(
    ("memory_gb", "advice"),
    [
        (2.0, r"Add an agent, .* --bits 8"),
        (1.5, r"Add an agent, .* --bits 4"),
        (1.0, r"Add an agent, or give each agent \S+ GB more"),
        (0.5, r"Add an agent with more memory, or give each agent \S+ GB more"),
    ],
)
def test_a_shortage_names_only_remedies_that_can_work(memory_gb, advice):
    with pytest.raises(NotEnoughMemory, match=rf"{advice}\.$"):
        plan_split(MODEL, CHAT, machines(memory_gb, memory_gb))


def test_a_serving_plan_counts_the_padding_of_packed_matrices():
    def cache_tokens(hidden_size):
        size = replace(MODEL, hidden_size=hidden_size)
        return plan_split(size, CHAT, machines(6)).cache_tokens

    lost_bytes = (cache_tokens(1024) - cache_tokens(768)) * 24 * 4 * BLOCK.cache_values
    assert lost_bytes == pytest.approx(2 * MODEL.params / 3, rel=0.01)


@pytest.mark.parametrize("work", [LORA, CHAT])
def test_only_valid_cuts_are_used_and_the_limit_is_explained(work):
    plan = plan_split(SHARING, work, machines(4, 4, 4), num_stages=3)
    assert {stage.shard.stop for stage in plan.stages} <= SHARING.cuts.keys()
    assert "share keys or other state (5 to 19, 20 to 23)" in plan.reasons[-1]
    with pytest.raises(NotEnoughMemory, match=r"an agent with more memory.*5 to 19"):
        plan_split(SHARING, work, machines(2, 2, 2, 2))
    with pytest.raises(JobError, match="at most 8 stages"):
        plan_split(SHARING, work, machines(*[4] * 9), num_stages=9)


@pytest.mark.parametrize("work", [LORA, CHAT])
def test_links_carry_all_that_crosses_a_cut(work):
    wide = replace(MODEL, cut_values=tuple((cut, 4 * 2048) for cut in range(25)))
    work = replace(work, step_tokens=12, longest_tokens=1) if work is LORA else work
    narrow_plan, wide_plan = (plan_split(size, work, machines(9, 9), 2) for size in (MODEL, wide))
    assert wide_plan.break_even_bytes_per_s == pytest.approx(4 * narrow_plan.break_even_bytes_per_s)


def test_recurrent_states_are_reserved_per_sequence():
    size = replace(MODEL, blocks=(replace(BLOCK, cache_values=0, state_values=1_000_000),) * 24)
    tight, roomy = (plan_split(size, CHAT, machines(gb)) for gb in (4.5, 16))
    assert tight.cache_tokens == roomy.cache_tokens
    tight, roomy, state_bytes = tight.stages[0], roomy.stages[0], 24 * 4_000_000
    assert state_bytes <= tight.cache_bytes < roomy.cache_bytes == 24 * state_bytes
    assert roomy.peak_bytes - tight.peak_bytes == roomy.cache_bytes - tight.cache_bytes


def test_quantized_files_keep_their_size():
    block = replace(BLOCK, packed_params=64_000_000, packed_bytes=36_000_000)
    plan = plan_split(replace(MODEL, blocks=(block,) * 24), LORA, machines(2))
    assert "in 4.5 bits" in plan.reasons[-1]
    with pytest.raises(NotEnoughMemory):
        plan_split(MODEL, LORA, machines(2))


def test_a_huge_table_is_not_converted_without_room_for_both_copies():
    size = replace(MODEL, ends=PartSize(2_000_000_000, 100_000_000, 2_000_000_000))
    plan = plan_split(size, LORA, machines(10, 10), num_stages=2)
    assert [stage.bits for stage in plan.stages] == [32, 16]


@pytest.mark.parametrize(("cpu_bits", "compute_bits"), [(16, None), (32, 16)])
def test_a_cpu_that_trains_all_weights_in_16_bits_has_room_for_their_casts(cpu_bits, compute_bits):
    work = replace(LORA, trains_all=True)
    (plain,) = plan_split(MODEL, work, machines(64)).stages
    mixed_work = replace(work, compute_bits=compute_bits)
    (mixed,) = plan_split(MODEL, mixed_work, machines(64, cpu_bits=cpu_bits)).stages
    assert mixed.peak_bytes - plain.peak_bytes >= 2 * MODEL.params
