"""All strategies on members that fail and return: they learn, and each sample exactly once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.engines.simulation.faults import Fault
from coterie.sync.parser import parse
from coterie.sync.recipes import RECIPE_NAMES
from tests.engines.conftest import finished_epochs

Play = Callable[..., Any]

NAMED = {
    "all-reduce": "all-reduce",
    "all-reduce-fp16": "all-reduce-fp16",
    "all-reduce-int8": "all-reduce-int8",
    "power-sgd": "power-sgd(1)",
    "parameter-server": "parameter-server(2)",
    "asynchronous": "asynchronous(2)",
    "delayed-nesterov": "delayed-nesterov(2)",
    "local-sgd": "local-sgd(2)",
    "average": "average(2)",
    "average-by-score": "average-by-score(2)",
    "dylu": "dylu(2)",
    "diloco": "diloco(2)",
    "decoupled-diloco": "decoupled-diloco(4, 2)",
    "diloco-int8": "diloco-int8(2)",
    "sparse-loco": "sparse-loco(2)",
    "streaming-diloco": "streaming-diloco(4, 2, 1)",
    "gossip": "gossip(2, 'ring')",
    "noloco": "noloco(2)",
    "fed-prox": "fed-prox(2)",
    "fed-nova": "fed-nova(2)",
    "fed-adam": "fed-adam(2, 0.05)",
    "fed-yogi": "fed-yogi(2, 0.05)",
    "trimmed-mean": "trimmed-mean(2)",
    "median": "median(2)",
    "krum": "krum(2, 0)",
    "multi-krum": "multi-krum(2, 0)",
    "centred-clip": "centred-clip(2)",
    "affinity-mean": "affinity-mean(2)",
    "hierarchical": "hierarchical(2, (('a', 'c'), ('b',)))",
    "dp-fedavg": "dp-fedavg(2, 1.0, 0.01)",
}
APART = {"pipeline"}  # it needs a model with stages: see test_pipelines.py
WRITTEN = [
    "parameter-server()",
    "chain(ErrorFeedback(TopK(0.3)), Reduce())",
    "chain(ErrorFeedback(RandomK(0.3)), Reduce())",
    "chain(ErrorFeedback(Sign()), Reduce())",
    "chain(Reduce(Median()))",
    "chain(Every(2), Reduce(Krum(0)), Outer(1.0))",
    "chain(Every(2, fragments=2), Reduce(), Outer(1.0))",
    "chain(Every(3, overlap=1), ErrorFeedback(Int8()), Reduce(), Outer(1.0))",
    "chain(Every(2), ErrorFeedback(Int8()), Reduce(transport='server'), Outer(1.0))",
    "chain(Every(2), Clip(1.0), Noise(0.01), Reduce(weighted=False), Outer(1.0))",
    "gossip(2, 'complete')",
    "hierarchical(2, 2)",
]
STRATEGIES = [*NAMED.values(), *WRITTEN]
SURVIVORS = [s for s in STRATEGIES if parse(s).min_members == 1]
UNDER_WAY_S = 2.3  # the first round is over by then, four epochs are not


def stays_equal(strategy: str) -> bool:
    """Whether members that synchronise end with the same bits."""
    exchange = parse(strategy).exchange
    return exchange.has_consensus and not exchange.asynchronous


def all_equal(vectors: list[torch.Tensor]) -> bool:
    return all(torch.equal(vectors[0], other_N) for other_N in vectors[1:])


def test_every_recipe_is_tested() -> None:
    assert NAMED.keys() | APART == set(RECIPE_NAMES)
    assert all(text.partition("(")[0] == name for name, text in NAMED.items())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_it_trains_on_each_sample_once_while_a_member_dies_and_returns(
    played: Play, strategy: str
) -> None:
    """Nobody dies under a strategy that needs several members."""
    faults = [Fault("b", UNDER_WAY_S, 0.1)] if strategy in SURVIVORS else []
    num_epochs = 9 if faults else 6
    run = played(strategy, faults, num_epochs=float(num_epochs))
    assert run.run.is_done
    assert run.of("error") == run.of("offence") == []
    assert finished_epochs(run.audit) == tuple(range(num_epochs))
    assert run.outcome.summary["kills_survived"] == run.outcome.summary["rejoined"] == len(faults)
    assert not faults or run.run.membership.group.members[-1] == "b"
    assert set(run.outcome.workers) == {"a", "b", "c"}
    losses = [event["loss"] for event in run.of("epoch")]
    assert losses[-1] < 0.8 * losses[0]
    assert run.outcome.summary["accuracy"] > 0.7
    if stays_equal(strategy):
        assert len(run.agreed) == 3
        assert all_equal(run.agreed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    ["power-sgd(1)", "asynchronous(2)", "decoupled-diloco(4, 2)", "noloco(2)", WRITTEN[2]],
)
def test_the_same_arguments_give_the_same_run(played: Play, strategy: str) -> None:
    """These strategies draw random numbers, or depend on the order in which updates arrive."""
    first, second = (played(strategy, num_epochs=2.0) for _ in range(2))
    assert first.outcome.events == second.outcome.events
    assert all_equal([*first.agreed[:1], *second.agreed[:1]])


@pytest.mark.parametrize("strategy", ["gossip(2, 'ring')", "noloco(2)"])
def test_gossiping_members_differ_but_stay_close(played: Play, strategy: str) -> None:
    first_N, *others = played(strategy, num_epochs=6.0).agreed
    assert not any(torch.equal(first_N, other_N) for other_N in others)
    assert all((first_N - other_N).norm() < 0.5 * first_N.norm() for other_N in others)


# Whatever dies


waits = st.lists(
    st.tuples(
        st.floats(0.02, 2.4) | st.sampled_from([0.001, 0.004, 0.012]),
        st.floats(0.02, 0.08) | st.floats(0.1, 1.0) | st.none(),
    ),
    max_size=3,
)


def as_faults(member: str, given_waits: list[tuple[float, float | None]]) -> list[Fault]:
    """Kills one after another: each delay counts from the last return."""
    faults, now_s = [], 1.0  # the first group forms soon after
    for wait_s, back_after_s in given_waits:
        now_s += wait_s
        faults.append(Fault(member, now_s, back_after_s))
        if back_after_s is None:
            break
        now_s += max(back_after_s, 0.02)
    return faults


@pytest.mark.slow
@settings(max_examples=20)
@given(st.sampled_from(SURVIVORS), waits, waits, st.sampled_from("abc"), st.booleans())
def test_nothing_is_lost_or_repeated_while_one_healthy_member_lives(
    played: Play,
    strategy: str,
    first: list[tuple[float, float | None]],
    second: list[tuple[float, float | None]],
    immortal: str,
    saves: bool,
) -> None:
    one, other = sorted(set("abc") - {immortal})
    faults = [*as_faults(one, first), *as_faults(other, second)]
    run = played(strategy, faults, checkpoint_every_s=0.2 if saves else 1e6)
    assert run.run.is_done, "it hangs"
    assert run.run.failure == ""
    assert finished_epochs(run.audit) == (0, 1, 2, 3)
    assert not stays_equal(strategy) or all_equal(run.agreed)
    assert run.outcome.checkpoints[-1].meta["round"] == run.run.progress.ledger.committed


@pytest.mark.parametrize("strategy", ["affinity-mean(2)", "trimmed-mean(2)"])
def test_too_few_members_for_the_strategy_end_the_run_with_a_reason(
    played: Play, strategy: str
) -> None:
    faults = [Fault("b", UNDER_WAY_S), Fault("c", UNDER_WAY_S)]
    run = played(strategy, faults, agents={"join_timeout_s": 5.0})
    (error,) = run.of("error")
    assert "has 1. Start more agents, or choose another strategy" in error["text"]


@pytest.mark.slow
@pytest.mark.parametrize("at_s", [2.29 + 0.008 * step for step in range(8)])
def test_a_death_at_any_time_of_a_server_round_is_recovered(played: Play, at_s: float) -> None:
    """Some of them after the server has closed the round, but before a member has received it."""
    run = played("parameter-server()", [Fault("c", at_s)])
    assert run.run.is_done, "it hangs"
    assert run.of("error") == []
    assert finished_epochs(run.audit) == (0, 1, 2, 3)
    assert all_equal(run.agreed)
