"""The server merges fragments by quorum, grace window and samples, and checks what it receives."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from coterie.cluster.transport.control import messages
from coterie.errors import Aborted
from coterie.rounds.agents.group.parameter_server import ParameterServer
from coterie.rounds.agents.runtime import effects
from coterie.training.serialization import pack_state, unpack_state

SLACK_S = 4.0


class Harness:
    """A server with two fragments of one value each, and a clock; a, b and c have rounds 1 to 6."""

    def __init__(self, quorum: int = 1) -> None:
        self.strategy = (
            f"chain(Every(2, fragments=2), Merge(quorum={quorum}, grace=0.5), Outer(1.0))"
        )
        self.now_s, self.sent, self.answers = 0.0, [], []
        self.server = ParameterServer()
        self.run_loop = self.server.run_loop()
        self.receive(None)
        self.receive(self.membership(1, "abc"))
        offers = [{"vector": torch.zeros(1), "version": -1, "verdicts": {}}] * 2
        for name in "abc":
            pull = {"kind": "pull", "round": 0, "ticket": 1, "answers": [0, 0], "merged_turn": 0}
            self.packet(name, **pull, offers=offers if name == "a" else [])
        for number, name in enumerate("abcabc", start=1):
            leased = {"spans": ((0, 2),), "shares": {name: 2}, "every": 1, "data_epoch": 0}
            self.receive(
                messages.Block(term=1, first_round=number, strategy=self.strategy, **leased)
            )
        self.answers.clear()

    def membership(self, version: int, names: str) -> messages.Membership:
        known = {"names": ("v", "w"), "shapes": ((1,), (1,)), "strategy": self.strategy}
        group = {"members": tuple(names), "is_asynchronous": True, "at_once": version > 1}
        return messages.Membership(version=version, **group, **known)

    def receive(self, event: Any) -> None:
        effect = (self.run_loop.throw if isinstance(event, Aborted) else self.run_loop.send)(event)
        while isinstance(effect, effects.Now | effects.SendMessage | effects.SendBytes):
            if isinstance(effect, effects.SendMessage):
                self.sent.append(effect.message)
            elif isinstance(effect, effects.SendBytes):
                self.answers.append((effect.to, unpack_state(effect.data)))
            effect = self.run_loop.send(self.now_s if isinstance(effect, effects.Now) else None)
        self.timeout_s = getattr(effect, "timeout_s", None)

    def packet(self, name: str, **fields: Any) -> None:
        self.receive((name, pack_state({"group_version": 1, **fields})))

    def push(self, name: str, value: float, weight: float = 1.0, **fields: Any) -> None:
        usual = {"kind": "push", "round": 1 + "abc".index(name), "turn": 1, "version": 0}
        usual |= {"answer": 0, "slack_s": SLACK_S, "num_samples": 2, "loss": 0.5}
        self.packet(name, **usual | {"weight": weight, "payload": torch.tensor([value])} | fields)

    def wait(self) -> None:
        self.now_s += self.timeout_s
        self.receive(None)

    @property
    def results(self) -> list[tuple[str, float | None]]:
        """Each answer's member, and its fragment if the push counts."""
        return [
            (to, each["fragment"]["payload"].item() if each["is_counted"] else None)
            for to, each in self.answers
        ]


def test_once_all_have_come_the_mean_by_samples_is_taken_at_once() -> None:
    server = Harness()
    server.push("a", 8.0, weight=2.0)
    server.push("b", 4.0)
    assert server.results == []
    server.push("c", 0.0)
    assert server.results == [("a", -5.0), ("b", -5.0), ("c", -5.0)]


def test_the_window_ends_in_time_for_the_member_with_least_slack() -> None:
    server = Harness()
    server.push("a", 3.0)
    assert server.timeout_s == SLACK_S / 2
    server.now_s = 0.5
    server.push("b", 3.0, slack_s=1.0)
    assert server.timeout_s == 0.5
    server.wait()
    assert server.results == [("a", -2.0), ("b", -2.0)]


def test_a_late_update_is_added_on_arrival_with_its_share() -> None:
    server = Harness()
    server.push("a", 3.0)
    server.wait()
    server.push("b", 6.0)
    server.push("c", 9.0)
    assert server.results == [("a", -1.0), ("b", -3.0), ("c", -6.0)]


def test_no_window_ends_before_the_quorum_is_there() -> None:
    server = Harness(quorum=2)
    server.push("a", 3.0)
    assert (server.timeout_s, server.results) == (None, [])
    server.now_s = 100.0
    server.push("b", 3.0)
    assert server.results == [("a", -2.0), ("b", -2.0)]


def test_a_quorum_waits_for_nobody_who_has_left() -> None:
    server = Harness(quorum=3)
    server.push("a", 3.0)
    server.receive(server.membership(2, "a"))
    assert server.results == [("a", -3.0)]


def test_an_update_of_a_member_that_is_excluded_during_the_window_does_not_count() -> None:
    server = Harness()
    server.push("a", 3.0)
    server.receive(Aborted("an urgent order"))
    server.receive(server.membership(2, "bc"))
    assert server.results == [("a", None)]
    assert server.sent[-1].cohort == ()


def test_a_repeated_push_counts_once() -> None:
    server = Harness()
    server.push("a", 3.0)
    server.push("a", 3.0)
    server.wait()
    server.push("a", 3.0)
    assert server.results == [("a", -1.0)] * 2
    assert sum(isinstance(each, messages.RoundReport) for each in server.sent) == 1


def test_an_update_that_is_too_old_does_not_count() -> None:
    server = Harness()
    server.push("a", 3.0, version=-65)
    assert server.results == [("a", None)]


@pytest.mark.parametrize(
    "wrong",
    [
        {"payload": torch.tensor([torch.nan])},
        {"payload": torch.zeros(2)},
        {"weight": float("inf")},
        {"round": 2},
        {"turn": "first"},
        {"slack_s": None},
    ],
)
def test_an_invalid_push_is_rejected_and_changes_nothing(wrong: dict[str, Any]) -> None:
    server = Harness()
    server.push("a", 3.0, **wrong)
    assert [each.member for each in server.sent if isinstance(each, messages.Rejection)] == ["a"]
    assert [part.params_F.item() for part in server.server.merger.parts] == [0.0, 0.0]
    assert server.timeout_s is None
