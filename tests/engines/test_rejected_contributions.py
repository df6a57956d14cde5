"""Non-finite and malformed contributions are rejected, and the others continue."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch

from coterie.cluster.transport.control import messages as say
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.group import step
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.server_client import SERVER_CHANNEL
from coterie.rounds.agents.group.step import compute
from coterie.training.serialization import pack_state, unpack_state

Play = Callable[..., Any]
STRATEGIES = [
    "all-reduce",
    "all-reduce-int8",
    "chain(Reduce(Median()))",
    "power-sgd(1)",
    "local-sgd(2)",
    "diloco-int8(2)",
    "streaming-diloco(4, 2, 1)",
    "gossip(2, 'ring')",
    "noloco(2)",
    "hierarchical(2, (('a', 'c'), ('b',)))",
    "hierarchical(2, (('a', 'b'), ('c',)))",
    "parameter-server()",
    "parameter-server(2)",
    "asynchronous(2)",
]
every_sentence = pytest.mark.parametrize("strategy", STRATEGIES)
FIRST = 5  # the round from which on a member is broken


def assert_exact(run: Any, num_epochs: int) -> None:
    """Epochs may end in another order, as rejected samples are learned later by other members."""
    assert run.audit.is_exact
    assert sorted(run.audit.epochs) == list(range(num_epochs))


def break_down(monkeypatch: pytest.MonkeyPatch, who: str, num_rounds: int) -> list[int]:
    """Make members compute non-finite numbers from a round on, for some rounds."""
    broken: list[int] = []

    def working(member: GroupMember, work: Any) -> Any:
        whole, number = member.learner.task, work.round
        if member.name in who and number >= FIRST and len(broken) < num_rounds:
            broken.append(number)
            member.learner.task = torn = copy.copy(whole)
            object.__setattr__(torn, "loss", lambda *of: whole.loss(*of) * float("nan"))
        try:
            return (yield from compute(member, work))
        finally:
            member.learner.task = whole

    monkeypatch.setattr(step, "compute", working)
    monkeypatch.setattr("coterie.rounds.agents.group.worker.compute", working)
    return broken


@pytest.mark.slow
@every_sentence
def test_a_round_continues_without_non_finite_contributions(
    played: Play, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    broken = break_down(monkeypatch, "b", 1)
    run = played(strategy)
    assert len(broken) == 1
    (offence,) = run.of("offence")
    assert offence["member"] == "b"
    assert "The loss is nan" in offence["reason"]
    assert run.of("error") == []
    assert_exact(run, 4)
    (round_of_it,) = [e for e in run.of("committed") if e["first_round"] == broken[0]] or [None]
    assert round_of_it is None or "b" not in round_of_it["leases"]
    assert set(run.run.membership.group.members) == {"a", "b", "c"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        "all-reduce-int8",
        "streaming-diloco(4, 2, 1)",
        "gossip(2, 'ring')",
        "parameter-server()",
        "asynchronous(2)",
    ],
)
def test_a_member_that_stays_non_finite_is_evicted_and_the_others_finish(
    played: Play, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    break_down(monkeypatch, "b", 10**6)
    run = played(strategy, num_epochs=6.0)
    assert len(run.of("offence")) >= 3
    assert {event["member"] for event in run.of("offence")} == {"b"}
    assert run.run.is_done
    if run.run.planning.strategy.min_members > len(run.run.membership.group.members):
        return
    assert run.of("error") == []
    assert run.run.membership.group.members == ("a", "c")
    assert_exact(run, 6)


@pytest.mark.parametrize(
    "strategy",
    [
        "all-reduce-int8",
        "streaming-diloco(4, 2, 1)",
        "gossip(2, 'ring')",
        "parameter-server()",
        "asynchronous(2)",
    ],
)
def test_the_run_fails_if_no_member_is_finite(
    played: Play, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    break_down(monkeypatch, "abc", 10**6)
    run = played(strategy)
    assert run.run.is_done
    (error,) = run.of("error")
    assert "The loss is nan" in error["text"] or "have failed" in error["text"]


# The star road: nothing that comes from outside is believed


class Forged(Simulation):
    """A simulation that replaces two packets of b."""

    forge: Callable[[dict[str, Any]], bytes]
    num_sent = 0

    def _send_via_server(self, sender: str, receiver: str, channel: str, data: bytes) -> None:
        if sender == "b" and receiver == say.SERVER:
            self.num_sent += 1
            if self.num_sent in (4, 10):
                honest, data = data, type(self).forge(unpack_state(data))
                super()._send_via_server(sender, receiver, SERVER_CHANNEL, data)
                if unreadable(data):  # then the true one follows, or the round would wait for it
                    super()._send_via_server(sender, receiver, channel, honest)
                return
        super()._send_via_server(sender, receiver, channel, data)


def unreadable(data: bytes) -> bool:
    return data.startswith(b"garbage")


def with_payload(change: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    return staticmethod(
        lambda reasons: pack_state({**reasons, "payload": change(reasons["payload"])})
    )


FORGERIES = {
    "garbage": staticmethod(lambda reasons: b"garbage" * 9),
    "too short": with_payload(lambda payload: payload[:-1].clone()),
    "too long": with_payload(lambda payload: torch.cat([payload, payload])),
    "not finite": with_payload(lambda payload: payload * float("nan")),
}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["parameter-server()", "asynchronous(2)"])
@pytest.mark.parametrize("forge", FORGERIES.values(), ids=FORGERIES)
def test_a_forged_packet_is_reported_and_the_run_goes_on(
    played: Play, strategy: str, forge: Any
) -> None:
    engine = type("Engine", (Forged,), {"forge": forge})
    run = played(strategy, engine=engine)
    assert run.run.is_done
    assert run.of("error") == []
    assert [event["member"] for event in run.of("offence")] == ["b", "b"]
    assert_exact(run, 4)


def test_a_quorum_larger_than_the_group_is_refused(played: Play) -> None:
    run = played("parameter-server(4)")
    (error,) = run.of("error")
    assert "needs 4 agents" in error["text"]
    assert "the job has 3" in error["text"]
    assert run.of("committed") == []
