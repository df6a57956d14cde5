"""Faults in virtual time: members, servers and coordinators that are killed, stopped or cut off."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from coterie.cluster.transport.control.messages import SERVER
from coterie.engines.simulation.faults import Fault
from coterie.rounds.agents.group import worker as pushing
from coterie.rounds.coordinator.state.agents import STUCK_S
from coterie.sync.parser import parse
from coterie.training.learner import ModelLearner
from tests.support.simulated_faults import Losing, deaths, ends, faults, sound

Play = Callable[..., Any]

UNDER_WAY_S = 2.3  # the first round is over by then, eight epochs are not
STRATEGIES = [
    "all-reduce",
    "local-sgd(4)",
    "diloco-int8(4)",
    "streaming-diloco(4, 2, 1)",
    "gossip(2, 'ring')",
    "asynchronous(2)",
    "parameter-server()",
]
PUSHED = "chain(Every(2), Push(), Outer(1.0))"  # of which each push moves the anchor by itself
every_sentence = pytest.mark.parametrize("strategy", STRATEGIES)


@pytest.mark.slow
@every_sentence
def test_a_coordinator_that_dies_is_replaced_and_nothing_is_lost(
    played: Play, strategy: str
) -> None:
    run = played(strategy, [Fault("", UNDER_WAY_S, 0.5, "coordinator")], num_epochs=8.0)
    sound(run, strategy, 8)
    assert "the coordinator was restarted" in [event["cause"] for event in run.of("decision")]
    assert set(run.outcome.workers) == {"a", "b", "c"}
    assert run.outcome.summary["kills_survived"] == 0


def test_a_coordinator_that_replaces_one_after_the_last_save_ends_at_once(played: Play) -> None:
    undisturbed = played("all-reduce")
    saved_s = undisturbed.of("checkpoint")[-1]["time_s"]
    run = played("all-reduce", [Fault("", saved_s + 0.0005, 0.5, "coordinator")])
    sound(run, "all-reduce", 4)
    assert run.of("error") == []


def test_rounds_that_no_coordinator_heard_of_count_with_all_their_members(
    schedule: Play, witness: Callable[[], Any]
) -> None:
    """The last member returns before its last report was due, and after its peer has died."""
    deaths = [Fault("c", 1.3625, 11.0), Fault("b", 1.8, 11.0)]
    with witness() as seen:
        run = schedule("all-reduce", [Fault("", 1.625, 1.0, "coordinator"), *deaths], 3.0)
    assert run.audit_of(seen) == run.audit


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "kind"),
    [("all-reduce", "stop"), ("streaming-diloco(4, 2, 1)", "cut"), ("asynchronous(2)", "cut")],
)
def test_an_unreachable_member_is_suspected_and_returns(
    played: Play, strategy: str, kind: Any
) -> None:
    run = played(strategy, [Fault("b", UNDER_WAY_S, 3.0, kind)], num_epochs=16.0)
    sound(run, strategy, 16)
    states = [event["state"] for event in run.of("agent") if event["member"] == "b"]
    assert states[-3:] == ["suspected", "returned", "rejoined"]
    assert run.outcome.summary["kills_survived"] == 0
    assert set(run.run.membership.group.members) == {"a", "b", "c"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "num_epochs"),
    [("all-reduce", 12), ("asynchronous(2)", 50)],
)
def test_a_stuck_member_is_left_out_until_it_continues(
    played: Play, strategy: str, num_epochs: int
) -> None:
    fault = Fault("b", UNDER_WAY_S, STUCK_S + 2.0, "stuck")
    run = played(strategy, [fault], num_epochs=float(num_epochs))
    sound(run, strategy, num_epochs)
    logged = [event for event in run.of("agent") if event["member"] == "b"]
    assert [event["state"] for event in logged][-3:] == ["suspected", "returned", "rejoined"]
    assert logged[-3]["reason"].startswith("no progress for 1")
    assert {event["member"] for event in run.of("agent") if event["state"] == "suspected"} == {"b"}
    after = [e for e in run.of("committed") if e["seq"] > logged[-1]["seq"]]
    assert any("b" in event["leases"] for event in after)


@pytest.mark.slow
def test_a_short_silence_does_not_make_a_member_suspected(played: Play) -> None:
    for kind in ("stop", "cut"):
        run = played("all-reduce", [Fault("b", UNDER_WAY_S, 0.3, kind)], num_epochs=8.0)
        sound(run, "all-reduce", 8)
        assert not any(event["state"] == "suspected" for event in run.of("agent"))
        assert len(run.of("term")) == 1


BY_STAR = [
    "parameter-server()",
    "parameter-server(2)",
    "chain(Every(2), ErrorFeedback(Int8(16)), Reduce(transport='server'), Outer(0.7, 0.9))",
    "asynchronous(2)",
    PUSHED,
    "chain(Every(2), ErrorFeedback(Int8(4)), Push(), Discount(0.5), Outer(1.0))",
]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", BY_STAR)
def test_a_server_that_dies_is_replaced_and_nothing_is_lost(played: Play, strategy: str) -> None:
    run = played(strategy, [Fault(SERVER, UNDER_WAY_S, 0.5)])
    sound(run, strategy, 4)
    assert "the server was lost" in [event["cause"] for event in run.of("decision")]
    assert [event["state"] for event in run.of("server")] == ["joined", "lost", "joined"]
    assert set(run.outcome.workers) == {"a", "b", "c"}
    assert run.outcome.summary["kills_survived"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["parameter-server(2)", PUSHED])
def test_a_stopped_server_is_replaced(
    played: Play, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    pushed = pushes(monkeypatch) if strategy == PUSHED else {}
    run = played(strategy, [Fault(SERVER, UNDER_WAY_S, 4.0, "stop")], num_epochs=12.0)
    sound(run, strategy, 12)
    assert run.outcome.seconds > UNDER_WAY_S + 5.0, "the run ended before the stop did"
    logged = [event["state"] for event in run.of("server")]
    assert logged == ["joined", "suspected", "lost", "joined"]
    assert run.outcome.summary["kills_survived"] == 0
    if strategy == PUSHED:
        holds_each_push_once(run, pushed)


@pytest.mark.slow
def test_a_briefly_stopped_server_is_not_replaced(played: Play) -> None:
    run = played("parameter-server()", [Fault(SERVER, UNDER_WAY_S, 1.0, "stop")], num_epochs=8.0)
    sound(run, "parameter-server()", 8)
    assert [event["state"] for event in run.of("server")] == ["joined"]
    assert len(run.of("term")) == 1


@pytest.mark.slow
def test_a_stopped_server_is_replaced_although_the_coordinator_died(played: Play) -> None:
    faults = [Fault(SERVER, UNDER_WAY_S, None, "stop"), Fault("", 2.4, 0.5, "coordinator")]
    run = played("parameter-server()", faults, num_epochs=8.0)
    sound(run, "parameter-server()", 8)


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["", "Every(2), ErrorFeedback(Int8(16)), "])
def test_a_quorum_larger_than_the_group_waits_for_the_living(played: Play, outer: str) -> None:
    reduce = "Reduce(transport='server', quorum=3)"
    strategy = f"chain({outer}{reduce}{', Outer(0.7, 0.9)' if outer else ''})"
    deaths = [Fault("b", UNDER_WAY_S, 2.0), Fault("c", UNDER_WAY_S, 1.0)]
    run = played(strategy, deaths, num_epochs=14.0)
    sound(run, strategy, 14)
    logged = [(event["members"], event["asked"]) for event in run.of("quorum")]
    assert logged == [(1, 3), (2, 3), (3, 3)]
    assert repr(run.run.planning.strategy) == strategy
    assert "the quorum is lowered from 3 to " in run.of("quorum")[0]["text"]


def test_a_member_restarted_before_the_coordinator_died_has_no_state(schedule: Play) -> None:
    """While the server is gone c restarts; the coordinator dies before it forms a new group."""
    deaths = [
        Fault(SERVER, 1.5936, 1.2),
        Fault("c", 1.7573, 0.0694),
        Fault("", 2.3734, 0.19, "coordinator"),
    ]
    run = schedule("parameter-server()", [*deaths, Fault("b", 1.6423, 11.0, "stop")], 3.0)
    sound(run, "parameter-server()", 3)


def pushes(monkeypatch: pytest.MonkeyPatch) -> dict[int, Tensor]:
    """By round, a member's push, which is the same each time it is sent."""
    pushed: dict[int, Tensor] = {}
    push = pushing.push_update

    def noting(member: Any, mine: Any, base: int) -> Any:
        payload = pushed.setdefault(mine.work.round, mine.payload.clone())
        assert torch.equal(payload, mine.payload)
        return (yield from push(member, mine, base))

    monkeypatch.setattr(pushing, "push_update", noting)
    return pushed


def holds_each_push_once(run: Any, pushed: dict[int, Tensor]) -> None:
    """Check that each committed push changed the server's parameters exactly once."""
    with torch.random.fork_rng(devices=[]):
        first_N = ModelLearner(run.setup).vector()
    moved_N = sum(pushed[event["last_round"]] for event in run.of("committed") if event["leases"])
    members = [run.outcome.workers[name] for name in run.run.membership.group.members]
    last = max(members, key=lambda member: member.server_params.version)
    assert torch.allclose(last.global_params(), first_N - moved_N, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("at_ms", [2302, 2309, 2318])
def test_each_committed_push_counts_once_although_the_server_died(
    played: Play, monkeypatch: pytest.MonkeyPatch, at_ms: int
) -> None:
    pushed = pushes(monkeypatch)
    run = played(PUSHED, [Fault(SERVER, at_ms / 1e3, 0.5)])
    sound(run, PUSHED, 4)
    holds_each_push_once(run, pushed)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["asynchronous(2)", PUSHED])
def test_a_lost_push_or_answer_is_sent_again_and_counts_once(
    played: Play, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    monkeypatch.setattr("coterie.rounds.agents.group.fragment_client.ANSWER_TIMEOUT_S", 1.0)
    pushed = pushes(monkeypatch)
    run = played(strategy, engine=Losing, num_epochs=12.0)
    sound(run, strategy, 12)
    assert not any(event["state"] == "suspected" for event in run.of("agent"))
    if strategy == PUSHED:
        holds_each_push_once(run, pushed)


@pytest.mark.slow
@settings(max_examples=settings.default.max_examples // 2)
@given(st.sampled_from([*STRATEGIES, *BY_STAR]), faults, faults, deaths, ends)
def test_each_sample_is_learned_once_whatever_fails(
    schedule: Play,
    witness: Callable[[], Any],
    strategy: str,
    of_b: list[Any],
    of_c: list[Any],
    coordinator: Any,
    server: Any,
) -> None:
    faults = [] if coordinator is None else [Fault("", *coordinator, "coordinator")]
    faults += [] if server is None else [Fault(SERVER, *server)]
    of_c = (
        [] if parse(strategy).with_quorum(1).min_members > 1 else of_c
    )  # two are to be left for that
    for member, waits in (("b", of_b), ("c", of_c)):
        now_s = 1.3
        for wait_s, back_after_s, kind in waits:
            faults.append(Fault(member, now_s + wait_s, back_after_s, kind))
            now_s += wait_s + back_after_s
    with witness() as seen:
        run = schedule(strategy, faults, 3.0)
    sound(run, strategy, 3)
    truly = run.audit_of(seen)
    if server is not None and parse(strategy).exchange.asynchronous:
        assert truly.num_repeated == 0  # pushes that reached its anchor alone may die with it
    else:
        assert truly == run.audit, "members learned other samples than the books say"
