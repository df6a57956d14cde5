"""Whether a described cluster serves a model whole or in stages, and why."""

from __future__ import annotations

import pytest

from coterie.capacity.serving_plan import describe_serving_plan, plan_serving
from coterie.errors import JobError
from tests.support.serving_plans import CHAIN, LAYER_BYTES, cluster


def plan(of, chain=CHAIN):
    return plan_serving(of, len(CHAIN) * LAYER_BYTES, chain)


def test_small_requests_go_where_the_whole_model_is():
    planned = plan(cluster())
    assert not planned.is_split
    assert planned.whole.expected_s < planned.split.expected_s
    assert planned.as_dict()["chosen"] == "replicate"
    assert any(
        line.startswith("Rejected: splitting the model, with ")
        for line in describe_serving_plan(planned)
    )


def test_large_requests_stay_where_they_are_made_until_they_are_small():
    planned = plan(cluster(in_bytes=20_000_000))
    assert planned.is_split
    first, last = planned.split.stages
    assert (first.kind, last.kind) == ("camera", "cloud")
    assert first.layers + last.layers == tuple(layer.name for layer in CHAIN)
    by_hand = 1 / (1 / 0.3 - 0.4) + 1 / (75 - 16)  # 2 of 6 layers on a camera, 4 in the cloud
    transfers_s = 0.04 + 8 * 100_000 / 50e6 + 0.04
    assert planned.split.expected_s == pytest.approx(by_hand + transfers_s, rel=1e-3)


def test_a_model_that_no_machine_holds_is_split():
    planned = plan(cluster(memory_gb=0.3))
    assert planned.whole is None
    assert planned.is_split
    for stage in planned.split.stages:
        assert len(stage.layers) * LAYER_BYTES <= 0.3e9
    reasons = [line for line in describe_serving_plan(planned) if line.startswith("Rejected")]
    assert "The model needs 0.3 GB" in reasons[0]


def test_more_than_two_machines_share_a_very_large_model():
    planned = plan(cluster(memory_gb=0.14, per_s=0.01))
    assert len(planned.split.stages) > 2


@pytest.mark.parametrize(
    ("memory_gb", "chain", "message"),
    [
        (0.01, CHAIN, "0.3 GB do not fit on these machines"),
        (0.3, (), "The model needs 0.3 GB, but the largest machine, .* has 0.24 GB"),
    ],
)
def test_machines_that_are_too_small_are_named(memory_gb, chain, message):
    with pytest.raises(JobError, match=message):
        plan(cluster(memory_gb=memory_gb), chain)


def test_a_model_that_is_no_chain_is_served_whole():
    planned = plan(cluster(), chain=())
    assert not planned.is_split
    assert list(describe_serving_plan(planned))[-1] == (
        "Rejected: splitting the model: the model is small, or is not a sequence of layers."
    )
