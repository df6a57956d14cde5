"""Repeatable decisions do not depend on measurements."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.control import messages as say
from coterie.errors import JobError, StrategyError
from coterie.planner.deterministic import check_deterministic, check_script_strategy, fixed_shares
from coterie.sync.parser import parse
from tests.support.refusals import refusal


@given(st.lists(st.floats(0.01, 100.0), min_size=1, max_size=8), st.integers(8, 500))
def test_shares_are_whole_and_near_what_speeds_ask_for(speeds: list[float], batch: int) -> None:
    names = [f"agent-{i}" for i in range(len(speeds))]
    shares = fixed_shares(batch, names, speeds)
    assert sum(shares.values()) == batch
    assert min(shares.values()) >= 1
    for name, speed in zip(names, speeds, strict=True):
        exact = batch * speed / sum(speeds)
        assert exact - len(speeds) <= shares[name] < max(1.0, exact) + 1


def test_shares_are_equal_where_no_speeds_are_given() -> None:
    assert fixed_shares(9, ["x", "y"], None) == {"x": 5, "y": 4}


@pytest.mark.parametrize(
    ("strategy", "message"),
    [
        ("asynchronous(2)", refusal("deterministic/asynchronous")),
        ("parameter-server(2)", refusal("deterministic/quorum")),
        ("dylu(2)", refusal("deterministic/dynamic")),
        ("streaming-diloco(4, 2, 1)", refusal("deterministic/overlap")),
        ("dp-fedavg(2, 1.0, 0.01)", refusal("deterministic/noise")),
    ],
)
def test_strategies_that_cannot_be_repeated_are_refused(strategy: str, message: str) -> None:
    with pytest.raises(JobError, match=message):
        check_deterministic(parse(strategy))


@pytest.mark.parametrize("strategy", ["all-reduce", "diloco-int8(4)", "gossip(2, 'ring')"])
def test_repeatable_strategies_are_accepted(strategy: str) -> None:
    check_deterministic(parse(strategy))


@pytest.mark.slow
def test_shares_stay_whatever_speeds_are_measured(harness):
    h = harness(deterministic=True, strategy="local-sgd(2)", until={"epochs": 30.0})
    h.sample_s = {"a": 0.0001, "b": 0.001, "c": 1.0}
    h.connect()
    h.run_until(lambda: h.now_s > 20.0)
    h.sample_s = {"a": 0.1, "b": 0.0001, "c": 0.0001}
    h.run_to_end()
    assert {tuple(block.shares.items()) for block in h.messages_of(say.Block)} == {
        (("a", 11), ("b", 11), ("c", 10))
    }
    assert len(h.events_of("decision")) == 1
    assert h.times_trained() == {epoch: {1} for epoch in range(30)}


def test_a_loss_shares_anew_and_a_return_shares_as_before(harness):
    h = harness(deterministic=True, strategy="all-reduce", until={"epochs": 30.0}).connect()
    h.run_until_sent(say.Block, to="c")
    h.kill("b")
    h.run_until(
        lambda: (
            h.run.membership.group.members == ("a", "c")
            and h.run.planning.plan.shares.keys() == {"a", "c"}
        )
    )
    assert h.run.planning.plan.shares == {"a": 16, "c": 16}
    h.connect("b")
    h.run_until(lambda: h.run.planning.plan.shares == {"a": 11, "b": 11, "c": 10})


@pytest.mark.parametrize("text", ["average-by-score(8)", "pipeline(8, ('2',))"])
def test_strategies_that_a_script_cannot_follow_are_refused(text: str) -> None:
    with pytest.raises(StrategyError, match=refusal("script/strategy")):
        check_script_strategy(parse(text))


@pytest.mark.parametrize(
    "text", ["all-reduce", "diloco-int8(32)", "gossip(4)", "dylu(8)", "asynchronous(8)"]
)
def test_other_strategies_are_accepted_for_scripts(text: str) -> None:
    check_script_strategy(parse(text))
