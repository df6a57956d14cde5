"""An agent's requests to the parameter server: contributions to rounds, pushes and pulls.

Shape suffixes: N trainable parameters, K the shared part of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from coterie.cluster.transport.control.messages import SERVER
from coterie.rounds.agents.group import judging
from coterie.rounds.agents.group.fragment_client import (
    merges_fragments,
    pull_fragments,
    request_answer,
)
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.round_state import Agreement, Contribution, RoundWork
from coterie.rounds.agents.group.served_group import SERVER_CHANNEL
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.exchange import NoContributions, SyncResult
from coterie.training.parameter_vector import mark_missing
from coterie.training.serialization import pack_state, unpack_state
from coterie.types import StepContext


def exchange_with_server(
    member: GroupMember, contribution: Contribution, missing: list[str]
) -> effects.EffectGenerator[Agreement]:
    """Send this agent's contribution to a round, and wait until the server closes it."""
    packet: dict[str, Any] = {
        "kind": "contribution",
        "group_version": member.membership.version,
        "round": contribution.work.round,
        "weight": contribution.weight,
        "payload": contribution.payload,
        "private": contribution.private_P,
        "missing": missing,
    }
    if judging.is_judged(member):
        parts = judging.update_parts(member, contribution)
        packet["sizes"] = judging.describe(member, contribution.work, parts)
    yield effects.SendBytes(SERVER, SERVER_CHANNEL, pack_state(packet))
    while True:
        result = yield from _receive_result(member, wait=True)
        if result["round"] == contribution.work.round:
            if result.get("sizes") is not None:
                _accept_verdict(member, contribution.work, result["sizes"])
            return decode_result(member, result, contribution.ctx), contribution.memory


def _accept_verdict(member: GroupMember, work: RoundWork, rows: Tensor) -> None:
    """Record the server's comparison. No mean replaces an outlier's buffers, so undo the change."""
    verdict = member.size_history.judge(rows, member.membership.members.index(member.name))
    work.outlier_reason = verdict.reason
    if verdict.reason:
        member.buffers.restore()
    else:
        member.buffers.keep()


def poll_closed_round(
    member: GroupMember, round_number: int
) -> effects.EffectGenerator[dict[str, Any] | None]:
    """Return the result of a round that has closed without this agent, or None if it is open."""
    while True:
        result: dict[str, Any] | None = yield from _receive_result(member, wait=False)
        if result is None or result["round"] == round_number:
            return result


def decode_result(member: GroupMember, result: Mapping[str, Any], ctx: StepContext) -> SyncResult:
    """Decode the server's result, or raise NoContributions if no agent was counted."""
    if result["error"]:
        raise NoContributions(result["error"])
    strategy = member.active_strategy
    layout = member.layout
    like_K = member.learner.vector()[: strategy.shared(layout, ctx.round).size]
    vector_K = result["payload"]
    if not vector_K.is_floating_point():
        vector_K = strategy.decode(vector_K, like_K, ctx)
    mark_missing(vector_K, strategy.shared(layout, ctx.round), result.get("missing", ()))
    return SyncResult(vector_K, result["weights"], private_P=result["private"])


def _receive_result(member: GroupMember, wait: bool) -> effects.EffectGenerator[Any]:
    """Return the server's next result in this membership, or None if none has arrived yet."""
    while True:
        received = yield effects.ReceiveBytes(SERVER_CHANNEL, wait)
        if received is None:
            return None
        result = unpack_state(received[1])
        if result["group_version"] == member.membership.version:
            return result


# -- asynchronous -------------------------------------------------------------------------------


def pull_params(member: GroupMember) -> effects.EffectGenerator[bool]:
    """Load the server's global parameters, and return whether they were newer than this agent's.

    Every agent offers its own parameters to a new server, which continues from the newest ones.
    """
    if merges_fragments(member):
        return (yield from pull_fragments(member))
    known = member.server_params
    server_address = member.membership.server_address
    request: dict[str, Any] = {
        "kind": "pull",
        "group_version": member.membership.version,
        "round": 0,
    }
    if known.address != server_address:
        offer = {"vector": member.global_params(), "push_verdicts": known.push_verdicts}
        request |= {"version": known.version, **offer}
    answer = yield from _request_answer(request)
    is_newer = bool(answer["version"] > max(0, known.version))
    known.address = server_address
    _note_answer(member, answer)
    global_params_N = _keep_private_params(member, answer["payload"], member.global_params())
    member.learner.load_vector(global_params_N)
    if member.global_params_N is not None:
        member.global_params_N = global_params_N
    return is_newer


def push_update(
    member: GroupMember, contribution: Contribution, base_version: int
) -> effects.EffectGenerator[bool]:
    """Push an update that started from `base_version`, and load the new global parameters.

    Repeating a push is harmless, because the server recognises it by its round.

    Returns:
        Whether the update counted.
    """
    packet = {
        "kind": "push",
        "group_version": member.membership.version,
        "round": contribution.work.round,
        "base_version": base_version,
        "last_answer": member.server_params.last_answer,
        "num_steps": contribution.work.num_steps,
        "weight": contribution.weight,
        "payload": contribution.payload,
    }
    answer = yield from _request_answer(packet)
    is_counted = bool(answer["is_counted"])
    own_params_N = member.learner.vector() if is_counted else member.global_params()
    member.global_params_N = _keep_private_params(
        member, _apply_params_change(member, answer), own_params_N
    )
    _note_answer(member, answer)
    member.learner.load_vector(member.global_params_N)
    return is_counted


def _note_answer(member: GroupMember, answer: Mapping[str, Any]) -> None:
    known = member.server_params
    known.version, known.last_answer = answer["version"], answer["answer"]
    known.push_verdicts = answer["push_verdicts"]


def _keep_private_params(
    member: GroupMember, global_params_N: Tensor, own_params_N: Tensor
) -> Tensor:
    """Combine the server's shared parameters with this agent's private ones."""
    if member.strategy is None:  # it has not trained yet
        return global_params_N
    shared = member.strategy.narrowed(member.layout)
    shared_K = fragments.take(global_params_N, member.layout, shared)
    return fragments.put(own_params_N, shared_K, member.layout, shared)


def _request_answer(packet: Mapping[str, Any]) -> effects.EffectGenerator[Any]:
    request = effects.SendBytes(SERVER, SERVER_CHANNEL, pack_state(dict(packet)))
    return request_answer(request, "round", packet["round"])


def _apply_params_change(member: GroupMember, answer: Mapping[str, Any]) -> Tensor:
    """Return the server's parameters, which arrive in full or as a compressed change."""
    change: Tensor = answer["payload"]
    if change.is_floating_point():
        return change
    assert member.global_params_N is not None
    ctx = StepContext(round=answer["version"])
    return member.global_params_N + member.active_strategy.decode(
        change, member.global_params_N, ctx
    )
