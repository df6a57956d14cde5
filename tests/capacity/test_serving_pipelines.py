"""Measured machines become pipelines, or each hold the whole model."""

from __future__ import annotations

import pytest

from coterie.capacity.serving_pipelines import MeasuredMachine, plan_pipelines, revise_pipelines
from coterie.errors import JobError
from coterie.world import Layer

CHAIN = tuple(Layer(str(number), 0.0, 10**8, 0.0, 100.0) for number in range(9))


def machine(name, layer_s=0.01, free_bytes=1e10, latency_s=1e-4, bytes_per_s=1e9):
    return MeasuredMachine(name, free_bytes, (layer_s,) * len(CHAIN), latency_s, bytes_per_s)


def layers_of(machines, num_stages, in_bytes=100):
    plans = plan_pipelines(machines, CHAIN, in_bytes, num_stages)
    return [dict(zip(plan.machines, map(len, plan.stages), strict=True)) for plan in plans]


def test_equal_machines_share_the_layers_evenly():
    assert layers_of([*map(machine, "abc")], 3) == [{"a": 3, "b": 3, "c": 3}]


def test_a_faster_machine_gets_more_layers_as_far_as_they_fit():
    assert layers_of([machine("pc", 0.001, 8e8), machine("pi")], 2) == [{"pc": 6, "pi": 3}]


@pytest.mark.parametrize(("layer_s", "used"), [(0.0095, "ab"), (0.001, "ac")])
def test_a_running_pipeline_gives_way_only_to_a_clearly_faster_one(layer_s, used):
    running = plan_pipelines([*map(machine, "ab")], CHAIN, 100, 2)
    machines = [*map(machine, "ab"), machine("c", layer_s)]
    (plan,) = revise_pipelines(running, machines, CHAIN, 100, 2)
    assert sorted(plan.machines) == [*used]


def test_further_machines_form_further_pipelines():
    assert [sorted(each) for each in layers_of([*map(machine, "abcde")], 2)] == [[*"ab"], [*"cd"]]


def test_large_machines_are_taken_where_fast_ones_are_too_small():
    machines = [machine("a", 0.001, 2e8), machine("b", 0.001, 3e8), machine("c")]
    assert layers_of(machines, 2) == [{"b": 2, "c": 7}]


def test_a_model_that_fits_is_replicated_the_soonest_answer_first():
    machines = [machine("server0"), machine("cloud", 0.001, latency_s=0.02)]
    assert layers_of(machines, None) == [{"cloud": 9}, {"server0": 9}]


def test_large_inputs_pass_the_first_layer_before_a_slow_link():
    machines = [machine("camera"), machine("cloud", 0.001, bytes_per_s=1e6)]
    assert layers_of(machines, None, in_bytes=1e6) == [{"camera": 1, "cloud": 8}]


def test_a_model_is_split_among_as_many_as_it_needs():
    machines = [*(machine(name, free_bytes=4e8) for name in "abc"), machine("tiny", 0.0, 1e6)]
    assert layers_of(machines, None) == [{"a": 3, "b": 3, "c": 3}]


@pytest.mark.parametrize("num_stages", [None, 2])
def test_too_little_memory_is_named(num_stages):
    with pytest.raises(
        JobError, match=r"900 MB do not fit in whole layers.* is 320 on a, 320 on b"
    ):
        layers_of([machine(name, free_bytes=4e8) for name in "ab"], num_stages)
