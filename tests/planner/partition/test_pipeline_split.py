"""The split is compared with an exhaustive search, and respects memory and links."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import combinations, pairwise

import pytest

from coterie.errors import JobError
from coterie.planner.partition.pipeline_split import quickest_split
from coterie.world import Device, Layer, Link, World
from tests.support.oracles.pipeline_split import exhaustive, instance

NUM_INSTANCES = 200


def check_against_exhaustive(seed: int) -> bool:
    """Whether there is a split at all; ours is then the best, exactly for a single micro-batch."""
    world, m, room = instance(seed)
    _, step_s = exhaustive(world, m, room)
    if math.isinf(step_s):
        with pytest.raises(JobError, match=r"\. Lower the batch size|, or add memory"):
            quickest_split(world, m, room)
        return False
    ours = quickest_split(world, m, room)
    assert sum(ours.stages, ()) == tuple(layer.name for layer in world.chain)
    largest_ratio = 1.05 if m > 1 else 1 + 1e-9
    assert step_s * (1 - 1e-9) <= ours.step_s <= step_s * largest_ratio, f"instance {seed}"
    return True


def test_the_split_equals_an_exhaustive_search():
    assert sum(map(check_against_exhaustive, range(30))) >= 25


@pytest.mark.slow
def test_the_split_equals_an_exhaustive_search_on_200_instances():
    num_split = sum(map(check_against_exhaustive, range(NUM_INSTANCES)))
    assert 150 < num_split < NUM_INSTANCES  # some have no split


def chain(num_layers: int, **fields: float) -> tuple[Layer, ...]:
    figures = {"per_sample_s": 1.0, "num_bytes": 1_000, "kept_bytes": 0.0, "sent_bytes": 0.0}
    return tuple(Layer(f"{i}", **{**figures, **fields}) for i in range(num_layers))  # type: ignore[arg-type]


def world(*per_sample_s: float, bytes_per_s: float = 1e9, **fields: float) -> World:
    devices = tuple(Device(f"d{i}", 0.0, c, 64) for i, c in enumerate(per_sample_s))
    links = tuple(Link(a.name, b.name, 0.0, bytes_per_s) for a, b in combinations(devices, 2))
    return World(devices, links, 8, 1_000, chain=chain(12, **fields))


def test_layers_are_divided_by_speed_if_nothing_else_matters():
    ours = quickest_split(world(0.01, 0.02, 0.02))
    assert sorted(len(stage) for stage in ours.stages) == [3, 3, 6]
    assert ours.bottleneck_s == pytest.approx(0.01 * 2 / 2)
    assert ours.step_s == pytest.approx(0.03 + 3 * 0.01)


def test_a_slow_link_is_not_used():
    assert len(quickest_split(world(0.01, 0.01, bytes_per_s=1e3, sent_bytes=1e4)).devices) == 1


def test_the_cut_is_where_activations_are_small():
    narrow = [replace(each, sent_bytes=1e6) for each in chain(12)]
    narrow[3] = replace(narrow[3], sent_bytes=1e2)
    ours = quickest_split(replace(world(0.01, 0.01, bytes_per_s=1e6), chain=tuple(narrow)))
    assert ours.cuts == ("4",)


def test_an_early_stage_has_memory_for_its_waiting_micro_batches():
    # 6 layers keep 6 × 2 × 100 bytes of one micro-batch; two of them wait in the first stage.
    ours = quickest_split(
        world(0.01, 0.01, num_bytes=0, kept_bytes=100), 4, {"d0": 2_000, "d1": 2_000}
    )
    assert [len(stage) for stage in ours.stages] == [5, 7]


@pytest.mark.parametrize(
    ("asked", "room", "message"),
    [
        (world(), {}, "no device to hold the model"),
        (replace(world(0.01), chain=()), {}, "cannot be split into layers"),
        (world(0.01), {"d0": 100}, r"Layer '0' needs .* device, d0, has 0.0 MB. Lower"),
        (world(0.01, num_bytes=10**7), {"d0": 10**8}, "The model needs .* have 100.0 MB together"),
        (world(0.01), {"d0": -1}, "memory of 'd0' is invalid: -1"),
        (world(math.inf), {}, "step time of 'd0' is invalid"),
        (world(0.01, per_sample_s=-1.0), {}, "layer '0' must be finite and not negative"),
        (world(0.01, per_sample_s=0.0), {}, "layers were timed at 0 s"),
        (replace(world(0.01), batch=0), {}, "A batch of 0 cannot be split"),
        (
            replace(world(0.01, 0.01), links=()),
            {"d0": 30_000, "d1": 30_000},
            "no link between d0 and d1. Measure the links again",
        ),
    ],
)
def test_impossible_splits_are_refused(asked, room, message):
    with pytest.raises(JobError, match=message):
        quickest_split(asked, 4, room)


def test_a_dead_link_is_not_used():
    assert len(quickest_split(world(0.01, 0.01, bytes_per_s=0.0)).devices) == 1


def test_the_order_of_devices_does_not_matter():
    asked = world(0.01, 0.02, 0.05, sent_bytes=1e3, bytes_per_s=1e6)
    turned = replace(asked, devices=asked.devices[::-1], links=asked.links[::-1])
    assert quickest_split(turned) == quickest_split(asked)


def test_a_single_layer_is_not_split():
    asked = replace(world(0.02, 0.01), chain=chain(1))
    assert quickest_split(asked).devices == ("d1",)
    assert list(pairwise(quickest_split(asked).stages)) == []


def test_of_many_devices_the_fastest_are_considered():
    asked = replace(world(*[0.01] * 4, *[0.04] * 8), chain=chain(4))
    assert sorted(quickest_split(asked).devices) == ["d0", "d1", "d2", "d3"]
