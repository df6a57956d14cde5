"""A member waits for the result of the parameter server."""

from __future__ import annotations

from typing import Any

import torch

from coterie.cluster.transport.control import messages
from coterie.training.serialization import pack_state, unpack_state

STRATEGY = "chain(Reduce(transport='server', quorum=1))"


def result(round_number: int, group_version: int = 1, **fields: Any) -> bytes:
    payload = torch.ones(8)
    packet = {"group_version": group_version, "round": round_number, "weights": {"a": 3.0}}
    return pack_state({**packet, "error": "", "payload": payload, "private": None, **fields})


def contributing(env: Any, num_rounds: int = 1) -> Any:
    group = env.group("a")
    group.send(env.membership(1, "a", server_address="here"))
    group.send(env.block(1, 1, 8 * num_rounds, strategy=STRATEGY))
    return group


def test_it_waits_for_the_result_of_this_membership_and_round(env: Any) -> None:
    group = contributing(env)
    ((to, data),) = group.server_inbox
    assert (to, unpack_state(data)["round"], unpack_state(data)["weight"]) == ("hub", 1, 5.0)
    group.answer("a", result(1, group_version=0))
    group.answer("a", result(9))
    assert group.workers["a"].committed_round == 0
    group.answer("a", result(1))
    assert group.workers["a"].committed_round == 1
    assert [m.cohort for m in group.sent_by("a", messages.RoundReport)] == [("a",)]


def test_the_result_of_a_closed_round_is_applied_without_computing(env: Any) -> None:
    group = contributing(env, num_rounds=3)
    group.server_answers["a"].extend([result(2), result(3)])
    group.server_answers["a"].appendleft(result(1))
    group.resume("a", ("server", group.server_answers["a"].popleft()))
    assert group.workers["a"].committed_round == 3
    assert len(group.server_inbox) == 1


def test_an_error_of_the_server_ends_the_run_with_its_reason(env: Any) -> None:
    group = contributing(env)
    group.answer("a", result(1, error="expected finite values, found none"))
    (failed,) = group.sent_by("a", messages.RunFailed)
    assert failed.reason == "a: expected finite values, found none"
