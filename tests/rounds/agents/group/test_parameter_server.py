"""The parameter server closes rounds, applies pushes, and validates whatever it receives."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from coterie.cluster.transport.control import messages
from coterie.rounds.agents.group.parameter_server import ParameterServer
from coterie.rounds.agents.runtime import effects
from coterie.sync.parser import parse
from coterie.training.serialization import pack_state, unpack_state
from coterie.types import StepContext

SYNCHRONOUS = "chain(Reduce(transport='server'))"


class ServerHarness:
    """A server, the packets and orders that it gets, and what it sends."""

    def __init__(self, strategy: str = SYNCHRONOUS) -> None:
        self.server, self.sent, self.answers = ParameterServer(), [], []
        self.run_loop, self.strategy = self.server.run_loop(), strategy
        self.receive(None)
        self.set_membership(1)

    def receive(self, event: Any) -> None:
        effect = self.run_loop.send(event)
        while not isinstance(effect, effects.ReceiveAny):
            if isinstance(effect, effects.SendMessage):
                self.sent.append(effect.message)
            elif isinstance(effect, effects.SendBytes):
                self.answers.append((effect.to, unpack_state(effect.data)))
            effect = self.run_loop.send(None)

    def set_membership(self, version: int, *members: str) -> None:
        names = members or ("a", "b")
        is_asynchronous = "Push" in self.strategy
        known = {"names": ("w",), "shapes": ((2,),), "is_asynchronous": is_asynchronous}
        self.receive(messages.Membership(version=version, members=names, **known))

    def block(self, first: int = 1, num_rounds: int = 2, **shares: int) -> None:
        shares = shares or {"a": 2, "b": 1}
        stop = num_rounds * sum(shares.values())
        self.receive(
            messages.Block(
                term=self.server.group.membership.version,
                first_round=first,
                data_epoch=0,
                spans=((0, stop),),
                shares=shares,
                every=1,
                strategy=self.strategy,
            )
        )

    def contribute(
        self, name: str, number: int, values: Any, weight: float = 1.0, **fields: Any
    ) -> None:
        packet = {
            "kind": "contribution",
            "group_version": self.server.group.membership.version,
            "round": number,
        }
        packet |= {"weight": weight, "payload": torch.tensor(values), **fields}
        self.receive((name, pack_state(packet)))

    @property
    def rejections(self) -> list[Any]:
        return [message for message in self.sent if isinstance(message, messages.Rejection)]


def test_a_round_closes_when_all_have_contributed() -> None:
    harness = ServerHarness()
    harness.block()
    harness.contribute("b", 1, [3.0, 0.0], weight=1.0)
    assert harness.answers == []
    harness.contribute("a", 1, [0.0, 3.0], weight=2.0)
    assert [to for to, _ in harness.answers] == ["a", "b"]
    for _, result in harness.answers:
        assert result["payload"].tolist() == [1.0, 2.0]
        assert result["weights"] == {"a": 2.0, "b": 1.0}


def test_a_quorum_closes_a_round_and_later_contributions_are_ignored() -> None:
    harness = ServerHarness("chain(Reduce(transport='server', quorum=1))")
    harness.block()
    harness.contribute("a", 1, [1.0, 1.0])
    harness.contribute("b", 1, [9.0, 9.0])
    assert [result["weights"] for _, result in harness.answers] == [{"a": 1.0}] * 2


def test_a_closed_round_may_be_repeated_in_the_next_membership() -> None:
    harness = ServerHarness()
    harness.block()
    harness.contribute("a", 1, [1.0, 1.0])
    harness.contribute("b", 1, [3.0, 3.0])
    harness.answers.clear()
    harness.set_membership(2, "a")
    harness.contribute("a", 1, [1.0, 1.0])
    ((to, result),) = harness.answers
    assert (to, result["group_version"], result["payload"].tolist()) == ("a", 2, [1.0, 1.0])


def test_a_skipped_round_blocks_no_later_one() -> None:
    harness = ServerHarness()
    harness.block()
    for name in "ab":
        harness.contribute(name, 2, [1.0, 1.0])
    assert [result["round"] for _, result in harness.answers] == [2, 2]


def test_early_contributions_wait_for_their_block_or_membership() -> None:
    harness = ServerHarness()
    harness.contribute("a", 1, [1.0, 1.0])
    harness.contribute("b", 1, [1.0, 1.0], group_version=2)
    harness.block()
    assert harness.answers == []
    harness.set_membership(2)
    harness.contribute("a", 1, [1.0, 1.0])
    assert [to for to, _ in harness.answers] == ["a", "b"]


@pytest.mark.parametrize("values", [[1.0], [1.0, 2.0, 3.0], [1.0, float("nan")]])
def test_invalid_values_are_rejected(values: list[float]) -> None:
    harness = ServerHarness()
    harness.block()
    harness.contribute("a", 1, [1.0, 1.0])
    harness.contribute("b", 1, values)
    (rejection,) = harness.rejections
    assert rejection.member == "b"
    assert [result["weights"] for _, result in harness.answers] == [{"a": 1.0}] * 2


def test_garbage_is_rejected() -> None:
    harness = ServerHarness()
    harness.block()
    harness.receive(("b", b"garbage"))
    assert [rejection.member for rejection in harness.rejections] == ["b"]


def test_a_contribution_of_a_non_member_is_ignored() -> None:
    harness = ServerHarness()
    harness.block()
    harness.contribute("mallory", 1, [9.0, 9.0], weight=1e6)
    harness.contribute("a", 1, [1.0, 1.0])
    assert harness.answers == []
    harness.contribute("b", 1, [1.0, 1.0])
    assert [result["weights"] for _, result in harness.answers] == [{"a": 1.0, "b": 1.0}] * 2


def test_a_round_without_a_counted_member_has_an_error() -> None:
    harness = ServerHarness()
    harness.block()
    for name in "ab":
        harness.contribute(name, 1, [0.0, 0.0], weight=0.0)
    assert all("No agent produced" in result["error"] for _, result in harness.answers)


# Asynchronous pushes


ASYNCHRONOUS = "chain(Every(1), Push(max_staleness=2), Outer(1.0))"


class AsyncServerHarness(ServerHarness):
    """An asynchronous server, with a leased round for each of two members."""

    def __init__(self, strategy: str = ASYNCHRONOUS) -> None:
        super().__init__(strategy)
        self.block(1, 1, a=1)
        self.block(2, 1, b=1)

    def offer(self, name: str, values: Any, version: int = -1, **verdicts: Any) -> None:
        held = {"version": version, "vector": torch.tensor(values), "push_verdicts": verdicts}
        self.receive((name, pack_state({"kind": "pull", "group_version": 1, "round": 0, **held})))

    def push(
        self, name: str, number: int, values: Any, base: int = 0, last_answer: int = 0
    ) -> None:
        packet = {"kind": "push", "group_version": 1, "round": number}
        packet |= {"base_version": base, "last_answer": last_answer}
        packet |= {"weight": 1.0, "num_steps": 1, "payload": self.packed(values)}
        self.receive((name, pack_state(packet)))

    def packed(self, values: Any) -> Any:
        codec, values = parse(self.strategy).downlink_codec, torch.tensor(values)
        return codec.encode(values, StepContext(round=1)) if codec else values

    @property
    def params(self) -> list[float]:
        params_N = self.server.async_params.params_N
        assert params_N is not None
        return params_N.tolist()

    def cohorts(self) -> list[Any]:
        return [(m.last_round, m.cohort) for m in self.sent if isinstance(m, messages.RoundReport)]


def test_it_continues_from_the_newest_parameters_once_all_are_offered() -> None:
    harness = AsyncServerHarness()
    harness.offer("a", [1.0, 1.0], version=0)
    assert harness.answers == []
    harness.offer("b", [5.0, 5.0], version=2, b=[[2, True]])
    assert [(to, answer["version"]) for to, answer in harness.answers] == [("a", 2), ("b", 2)]
    assert [answer["payload"].tolist() for _, answer in harness.answers] == [[5.0, 5.0]] * 2
    assert harness.cohorts() == [(2, ("b",))]  # an earlier server may not have reported it
    assert [type(message) for message in harness.sent] == [
        messages.RoundReport,
        messages.GroupFormed,
    ]


def test_a_member_that_dies_before_offering_parameters_is_not_waited_for() -> None:
    harness = AsyncServerHarness()
    harness.offer("a", [1.0, 1.0], version=1)
    harness.set_membership(2, "a")
    assert [to for to, _ in harness.answers] == ["a"]


def test_parameters_offered_before_the_first_membership_wait_for_the_others() -> None:
    """The coordinator was restarted too: one member knows this server, but no new membership."""
    harness = AsyncServerHarness()
    harness.server.group.membership = messages.Membership(version=0, members=())
    harness.offer("a", [1.0, 1.0])
    assert (harness.sent, harness.answers) == ([], [])
    harness.set_membership(3, "a", "b")
    harness.offer("b", [1.0, 1.0])
    assert [to for to, _ in harness.answers] == ["a", "b"]
    assert harness.rejections == []


def test_a_push_that_the_restored_parameters_include_is_not_applied_again() -> None:
    harness = AsyncServerHarness()
    harness.offer("a", [1.0, 1.0], version=0)
    harness.offer("b", [5.0, 5.0], version=2, a=[[1, True]])  # a never received the answer
    harness.answers.clear()
    harness.push("a", 1, [1.0, 1.0])
    ((to, answer),) = harness.answers
    assert (to, answer["round"], answer["is_counted"]) == ("a", 1, True)
    assert harness.params == [5.0, 5.0]
    harness.push("b", 2, [1.0, 1.0])
    assert harness.params == [4.0, 4.0]


def test_a_repeated_push_counts_once() -> None:
    harness = AsyncServerHarness("chain(Every(1), Int8(4), Push(max_staleness=2), Outer(1.0))")
    harness.offer("a", [0.0, 0.0])
    harness.offer("b", [0.0, 0.0])
    harness.push("a", 1, [1.0, 1.0], last_answer=1)
    harness.push("a", 1, [1.0, 1.0], last_answer=1)
    first, again = (answer for _, answer in harness.answers[-2:])
    assert first["is_counted"] == again["is_counted"] is True
    assert not first["payload"].is_floating_point()  # the change
    assert again["payload"].is_floating_point()  # in full: a may not have received the change
    assert harness.cohorts() == [(1, ("a",))]
    harness.push("a", 0, [1.0, 1.0])
    assert harness.params == pytest.approx([-1.0, -1.0], abs=0.02)
    assert len(harness.answers) == 4


@pytest.mark.parametrize(
    "held",
    [
        {"vector": torch.ones(3), "version": 0, "push_verdicts": {}},
        {"vector": torch.tensor([1.0, float("nan")]), "version": 0, "push_verdicts": {}},
        {"vector": torch.ones(2), "version": 99, "push_verdicts": {}},  # more than rounds leased
        {"vector": [1.0, 1.0], "version": 0, "push_verdicts": {}},
    ],
)
def test_invalid_offers_are_rejected_and_another_is_used(held: dict[str, Any]) -> None:
    harness = AsyncServerHarness()
    harness.receive(("b", pack_state({"kind": "pull", "group_version": 1, "round": 0, **held})))
    harness.offer("a", [1.0, 1.0])
    assert [rejection.member for rejection in harness.rejections] == ["b"]
    assert harness.params == [1.0, 1.0]
    assert [to for to, _ in harness.answers] == ["b", "a"]


def test_a_restarted_coordinator_receives_the_reports_of_pushes() -> None:
    harness = AsyncServerHarness()
    harness.server.hello = hello = messages.Hello(
        name="hub", pid=1, cores=1.0, memory_bytes=1, device="cpu", endpoint="here:1"
    )
    for name in "ab":
        harness.offer(name, [0.0, 0.0])
    harness.push("a", 1, [1.0, 1.0])
    harness.sent.clear()
    harness.receive(messages.WhoAreYou())
    assert harness.sent[0] == hello
    assert harness.cohorts() == [(1, ("a",))]


def test_a_late_push_of_an_excluded_member_does_not_count() -> None:
    harness = AsyncServerHarness()
    for name in "ab":
        harness.offer(name, [0.0, 0.0])
    harness.set_membership(2, "a")
    harness.set_membership(3, "a", "b")
    harness.push("b", 2, [9.0, 9.0])  # others have learned its samples
    assert (harness.params, harness.cohorts()) == ([0.0, 0.0], [(2, ())])
    harness.push("a", 1, [1.0, 1.0])
    assert harness.params == [-1.0, -1.0]


def test_a_push_of_another_member_s_round_is_rejected() -> None:
    harness = AsyncServerHarness()
    for name in "ab":
        harness.offer(name, [0.0, 0.0])
    harness.push("b", 1, [9.0, 9.0])
    assert [rejection.member for rejection in harness.rejections] == ["b"]
    assert (harness.params, harness.cohorts()) == ([0.0, 0.0], [])


@pytest.mark.parametrize("kind", ["pull", "push", "contribution"])
def test_an_incomplete_packet_is_rejected(kind: str) -> None:
    harness = AsyncServerHarness(SYNCHRONOUS if kind == "contribution" else ASYNCHRONOUS)
    harness.receive(("b", pack_state({"kind": kind, "group_version": 1, "round": 1})))
    harness.receive(("b", pack_state({"kind": kind, "group_version": 1, "round": "first"})))
    harness.receive(("b", pack_state({"kind": kind, "group_version": None, "round": 1})))
    assert {rejection.member for rejection in harness.rejections} <= {"b"}
    assert harness.answers == []


# Private values


def test_private_values_of_counted_members_are_summed_in_any_order() -> None:
    private = {"a": torch.tensor([0.1, 1.0]), "b": torch.tensor([0.7, 2.0])}
    for order in ("ab", "ba"):
        harness = ServerHarness()
        harness.block()
        for name in order:
            harness.contribute(name, 1, [1.0, 1.0], private=private[name])
        for _, result in harness.answers:
            assert torch.equal(result["private"], private["a"] + private["b"])
    harness = ServerHarness("chain(Reduce(transport='server', quorum=1))")
    harness.block()
    harness.contribute("b", 1, [1.0, 1.0], private=private["b"])
    harness.contribute("a", 1, [1.0, 1.0], private=private["a"])
    assert all(torch.equal(result["private"], private["b"]) for _, result in harness.answers)


@pytest.mark.parametrize(
    "private",
    [
        torch.tensor([1.0, torch.nan]),
        torch.ones(2, 2),
        torch.tensor([1, 2]),
        "words",
        torch.ones(3),
    ],
)
def test_invalid_private_values_are_rejected(private: Any) -> None:
    harness = ServerHarness()
    harness.block()
    harness.contribute("a", 1, [1.0, 1.0], private=torch.tensor([1.0, 2.0]))
    harness.contribute("b", 1, [9.0, 9.0], private=private)
    assert [rejection.member for rejection in harness.rejections] == ["b"]
    for _, result in harness.answers:
        assert result["weights"] == {"a": 1.0}
        assert result["private"].tolist() == [1.0, 2.0]


def test_rounds_without_a_server_are_not_registered() -> None:
    harness = ServerHarness("chain(Reduce())")
    harness.block(a=3)
    assert harness.server.group.leases == {}
