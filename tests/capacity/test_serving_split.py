"""How long requests take through machines that share a model's layers."""

from __future__ import annotations

import math

import pytest

from coterie.capacity.serving_plan import best_serving_split
from coterie.world import Layer
from tests.support.serving_plans import CHAIN, SECONDS, cluster


def test_waiting_and_transfers_add_up():
    split = best_serving_split(cluster(in_bytes=20_000_000), CHAIN, SECONDS)
    assert [stage.kind for stage in split.stages] == ["camera", "cloud"]
    assert [stage.num_machines for stage in split.stages] == [40, 1]
    assert [stage.seconds for stage in split.stages] == pytest.approx([0.3, 0.02 * 4 / 6])
    waits_s = 1 / (1 / 0.3 - 0.4) + 1 / (75 - 16)
    assert split.expected_s == pytest.approx(split.transfer_s + waits_s)


def test_more_requests_than_the_slowest_stage_answers_take_for_ever():
    split = best_serving_split(cluster(per_s=1000.0), CHAIN, SECONDS)
    assert math.isinf(split.expected_s)


def test_one_kind_of_machine_needs_no_split():
    layers = (Layer("a", 1.0, 10, 0.0, 10.0), Layer("b", 1.0, 10, 0.0, 10.0))
    assert best_serving_split(cluster(), layers, {"cloud": 0.02}) is None
