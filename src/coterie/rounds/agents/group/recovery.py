"""Brings all agents to a common state after an aborted exchange or a change of the group.

To copy a state, the donor lists the length and the SHA-256 of each part. The receiver requests the
parts that are neither among its own weights nor all zero, each of them once. Frozen weights and
tied parameters are therefore not sent again. Only torch copies the values, because a copy in Python
would hold the GIL and delay the heartbeats.

The shape suffix K stands for the shared parameters.
"""

from __future__ import annotations

import hashlib
import json
import struct
import sys
from collections import Counter, OrderedDict
from copy import deepcopy
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import (
    GroupFormed,
    Membership,
    RoundAborted,
    RoundReport,
    StateChunk,
    Stop,
    WhoAreYou,
)
from coterie.errors import Aborted, CoterieError, PeerUnreachable, TrainingError
from coterie.machine.dependencies.torch_internals import tree_leaves, tree_map
from coterie.rounds.agents.frozen_weights import describe_frozen
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.queued_steps import beside_steps, next_order
from coterie.rounds.agents.group.server_client import pull_params
from coterie.rounds.agents.runtime import effects
from coterie.sync.exchange import SyncResult
from coterie.training.serialization import Concatenation, copy_to_cpu, pack_state, unpack_state
from coterie.training.serialization import is_plain as is_plain
from coterie.training.snapshot import Snapshot

MIN_PART_BYTES = 1 << 10  # smaller tensors stay in the outline of the state
BLOCK_BYTES = 16 << 20  # of one message
_ENTRY = struct.Struct("<Q32s")
_ROUND_FIELDS = {"group_version", "first_round", "last_round", "cohort", "trained"}
_NO_WORK = {"num_samples": 0, "num_steps": 0, "loss": 0.0, "compute_s": 0.0, "exchange_s": 0.0}
_ZEROS = bytes(32)  # in place of the digest of a part that is all zero
_PARTS = "coterie.parts"  # in an outline, marks the place of a tensor


class Stopped(CoterieError):
    """The coordinator ended the run, or this agent's part in it."""

    def __init__(self, order: Stop) -> None:
        super().__init__(order.reason)
        self.order = order


class MemberProgress(NamedTuple):
    """What each agent of a new group tells the others about itself."""

    committed_round: int
    held_round: int  # the newest round that it has computed on
    contribution_round: int  # the round of its pending contribution
    result_round: int  # of the last result that it knows
    digest: int
    frozen_digest: int  # 0 once it trains, since a model may modify its frozen weights
    has_queue: bool = False  # whether it is training, even if it has not committed a round yet

    def agrees_with(self, other: MemberProgress) -> bool:
        """Return whether both agents have the same parameters, judging by their digests."""
        frozen_digests = {self.frozen_digest, other.frozen_digest} - {0}
        if frozen_digests and (self.has_queue or other.has_queue):
            return False  # Only a copy of the state can compare their frozen weights.
        return self.digest == other.digest and len(frozen_digests) <= 1


def wait_for_membership(member: GroupMember) -> effects.EffectGenerator[None]:
    """Report the `Aborted` error that is being handled, and wait for the next membership.

    The agent keeps its contribution.
    """
    peer = error.peer if isinstance(error := sys.exception(), PeerUnreachable) else ""
    member.aborted_at_s = yield effects.Now()
    yield from member.send_report()
    yield effects.SendMessage(
        RoundAborted(group_version=member.membership.version, unreachable=peer)
    )
    while not (yield from handle_interrupt(member)):
        continue


def handle_interrupt(member: GroupMember) -> effects.EffectGenerator[bool]:
    """Wait for an urgent order and carry it out. Return whether it was a new membership.

    Other orders are kept for later.
    """
    yield from member.send_report()
    while True:
        order = yield from next_order(member)
        if isinstance(order, Stop) and order.at_once:
            raise Stopped(order)
        if isinstance(order, WhoAreYou):
            yield effects.SendMessage(member.reconnect_message())
            return False
        if isinstance(order, StateChunk):  # the next membership relies on this state
            member.take_over(order)
        elif isinstance(order, Membership) and order.at_once:
            if order.version > member.membership.version:
                yield from join_group(member, order)
                return True
        else:
            member.backlog.append(order)


def join_group(member: GroupMember, membership: Membership) -> effects.EffectGenerator[None]:
    """Build the group of a membership, and reach a common state with its agents."""
    member.membership = membership
    member.learner.is_judged = member.judges_updates
    if member.file_sender.open_offers():
        yield effects.SendInBackground(member.file_sender.open_offers)
    yield from member.send_best_weights()  # no copy of its state may follow
    yield from _leave_rounds(member)
    if membership.discards_work or member.name not in membership.members:
        _discard_work(member)
    if member.name not in membership.members:
        member.committed_at_s = None  # its time outside the group is no pause of the run
        return
    for report in list(member.sent_reports) if membership.needs_report else ():
        if report.trained is not None and report.last_round == membership.last_issued_round:
            yield effects.SendMessage(report.without_work())  # Its first one may have been brief.
    began_s = yield effects.Now()
    if membership.at_once:  # an agent that was between two rounds has paused as well
        member.aborted_at_s = began_s
    try:
        yield effects.FormGroup(membership)
        if membership.is_asynchronous:
            has_restored_state = member.server_params.address != membership.server_address and (
                yield from pull_params(member)
            )
        else:
            has_restored_state = yield from align_members(member)
            member.buffers.start_group(member.committed_round)
            member.keep_buffers()
    except Aborted:
        yield from wait_for_membership(member)
        return
    seconds = (yield effects.Now()) - began_s
    if member.queue is not None:  # Its last message may have been lost.
        yield effects.SendMessage(member.queue.progress())
    yield effects.SendMessage(
        GroupFormed(
            group_version=membership.version,
            round=member.committed_round,
            last_valid_round=member.last_valid_round,
            has_restored_state=has_restored_state,
            queue=member.queue.id if member.queue else "",
            seconds=seconds,
        )
    )


def _leave_rounds(member: GroupMember) -> effects.EffectGenerator[None]:
    """Leave the previous group's exchange."""
    if member.pending is not None and member.pending.collective is not None:
        collective, member.pending.collective = member.pending.collective, None
        yield effects.AbandonCollective(collective)  # the others have left it


def _discard_work(member: GroupMember) -> None:
    member.last_valid_round = member.committed_round  # no earlier order counts
    member.sent_reports.clear()  # they may describe discarded rounds
    member.close_queue()
    member.cancel_round()
    if member.global_params_N is not None:
        member.learner.load_vector(member.global_params_N)


def align_members(member: GroupMember) -> effects.EffectGenerator[bool]:
    """Bring all agents of a new group to the same round, and return whether this one was reset.

    The agents gather each other's progress. An agent that only missed the result of the newest
    round receives that result. Any other agent that is behind or differs receives the state of an
    up-to-date agent. If the strategy needs equal optimizers, a different optimizer state counts as
    a difference, but rounding that the last check has accepted does not. A round of an earlier
    membership stays valid if any agent has computed on it.
    """
    if member.membership.needs_equal_optimizers:
        member.close_queue()
    own, rows = yield from beside_steps(member, _gather_progress(member))
    if bool((rows == rows[0]).all()):
        member.last_valid_round = max(own.committed_round, own.held_round)
        _cancel_invalid_round(member)
        return False
    progress = [MemberProgress(*row) for row in rows.tolist()]
    newest_round = max(each.committed_round for each in progress)
    member.last_valid_round = max(newest_round, *(each.held_round for each in progress))
    _cancel_invalid_round(member)  # before the script's state is sent
    members = member.membership.members
    current = compress(members, (each.committed_round == newest_round for each in progress))
    agreeing = [name for name in current if name in member.membership.agreeing]
    donor_index = members.index(agreeing[0]) if agreeing else _choose_donor(progress, newest_round)
    donor = progress[donor_index]
    donor_name = members[donor_index]
    has_agreement = member.strategy is None or member.strategy.exchange.has_consensus
    lacking = []
    for name, each in zip(members, progress, strict=True):
        if name in agreeing or (each.committed_round == newest_round and each.agrees_with(donor)):
            continue
        has_missed_result = (
            has_agreement
            and each.committed_round == newest_round - 1
            and each.contribution_round == newest_round == donor.result_round
        )
        if not has_missed_result:
            lacking.append(name)
        elif member.name == donor_name:
            yield from _send_result(member, name)
        elif member.name == name:
            yield from _receive_result(member, donor_name)
    yield from _spread_state(member, donor_name, lacking)
    return member.name in lacking


def _gather_progress(member: GroupMember) -> effects.EffectGenerator[tuple[MemberProgress, Tensor]]:
    own = _progress_of(member)
    return own, torch.stack((yield effects.AllGather(torch.tensor(own, dtype=torch.int64))))


def _spread_state(
    member: GroupMember, donor: str, lacking: list[str]
) -> effects.EffectGenerator[None]:
    """Copy the donor's state to some agents. Each passes it on, so its holders double in each turn.

    A script or a collector does not have the received state at once, so only the donor sends those.
    """
    passes_on = member.learner.setup.user_loop is None and member.learner.collector is None
    holders = [donor, *lacking]
    for position, name in enumerate(lacking, start=1):
        num_holders = 1 << (position.bit_length() - 1)  # when this turn begins
        sender = holders[position - num_holders] if passes_on else donor
        if member.name == sender:
            yield from send_state(member, name)
        elif member.name == name:
            yield from receive_state(member, sender)


def _cancel_invalid_round(member: GroupMember) -> None:
    if member.held_round > member.last_valid_round:
        member.cancel_round()


def _progress_of(member: GroupMember) -> MemberProgress:
    is_compared = member.strategy is None and len(member.membership.members) > 1
    frozen_digest = describe_frozen(member.learner).digest if is_compared else ""
    return MemberProgress(
        member.committed_round,
        0 if member.repeats_aborted_steps or member.rollout_order else member.held_round,
        member.pending.contribution.work.round if member.pending else 0,
        member.last_result.round,
        member.full_digest() if member.membership.needs_equal_optimizers else member.digest(),
        int(frozen_digest[:14] or "0", 16),
        member.queue is not None,
    )


def _choose_donor(progress: list[MemberProgress], newest_round: int) -> int:
    """Return the index of the first up-to-date agent with the most common digest."""
    current = [each for each in progress if each.committed_round == newest_round]
    if any(each.has_queue for each in current):
        current = [each for each in current if not each.frozen_digest]
    digests = Counter((each.digest, each.frozen_digest) for each in current)
    return progress.index(max(current, key=lambda each: digests[each.digest, each.frozen_digest]))


def _send_result(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Send the last result, and the weights of the agents that were counted."""
    result = member.last_result
    assert result.agreed_K is not None
    member_weights = [result.weights[name] for name in sorted(result.weights)]
    names = "\n".join(sorted(result.weights)).encode()
    yield effects.SendTensor(peer, torch.tensor([len(names), len(member_weights)]))
    yield effects.SendTensor(peer, _as_tensor(names))
    yield effects.SendTensor(peer, torch.tensor(member_weights, dtype=torch.float64))
    yield effects.SendTensor(peer, result.agreed_K.cpu())
    if result.private_P is not None:
        yield effects.SendTensor(peer, result.private_P.cpu())


def _receive_result(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Receive and commit a result that this agent missed."""
    assert member.pending is not None
    contribution = member.pending.contribution
    sizes = (yield effects.ReceiveTensor(peer, torch.zeros(2, dtype=torch.int64))).tolist()
    names = yield effects.ReceiveTensor(peer, torch.zeros(sizes[0], dtype=torch.uint8))
    values = yield effects.ReceiveTensor(peer, torch.zeros(sizes[1], dtype=torch.float64))
    weights = dict(zip(names.numpy().tobytes().decode().split("\n"), values.tolist(), strict=True))
    size = member.active_strategy.shared(member.layout, contribution.work.round).size
    into_K = contribution.update_N.new_empty(size, device="cpu")
    agreed_K = (yield effects.ReceiveTensor(peer, into_K)).to(member.vector_device)
    private_P = None
    if contribution.private_P is not None:
        into_P = torch.empty_like(contribution.private_P, device="cpu")
        private_P = (yield effects.ReceiveTensor(peer, into_P)).to(member.vector_device)
    counted = tuple(name for name in member.cohort if weights.get(name, 0.0) > 0)
    member.cohort = counted or member.cohort
    memory = contribution.memory if weights.get(member.name, 0.0) > 0 else member.memory
    agreed = SyncResult(agreed_K, weights, private_P=private_P)
    yield from member.pending.commit(member, contribution, agreed, memory)


# -- copying a state -------------------------------------------------------------------------------


class _Entry(NamedTuple):
    """The size and digest that identify a part."""

    num_bytes: int
    digest: bytes

    @classmethod
    def of(cls, part: Tensor) -> _Entry:
        values = part.numpy()
        is_zero = not (values[:MIN_PART_BYTES].any() or values.any())
        return cls(len(part), _ZEROS if is_zero else hashlib.sha256(values.data).digest())


def send_state(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Send what a peer lacks of this agent's state."""
    timed = [report for report in member.sent_reports if report.trained is not None]
    reports = [report.model_dump_json(include=_ROUND_FIELDS) for report in timed[-2:]]
    state = {**vars(_snapshot_for_peer(member)), "reports": reports}
    yield from beside_steps(member, _send_parts(state, peer))


def _send_parts(state: dict[str, Any], peer: str) -> effects.EffectGenerator[None]:
    parts: list[Tensor] = []
    outline = _take_parts(state, parts)
    parts.append(_as_tensor(pack_state(outline)))
    listing = b"".join(_ENTRY.pack(*_Entry.of(part)) for part in parts)
    yield effects.SendTensor(peer, torch.tensor([len(parts)]))
    yield effects.SendTensor(peer, _as_tensor(listing))
    are_wanted = yield effects.ReceiveTensor(peer, torch.zeros(len(parts), dtype=torch.uint8))
    pairs = zip(parts, are_wanted.tolist(), strict=True)
    data = torch.cat([part for part, is_wanted in pairs if is_wanted])
    for block in torch.split(data, BLOCK_BYTES):
        yield effects.SendTensor(peer, block)


def receive_state(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Adopt a peer's state, or raise TrainingError if it was damaged in transit."""
    member.close_queue()
    own_weights: list[Tensor] = []
    _take_parts(member.learner.weight_views(), own_weights)
    held = {_Entry.of(part): part for part in own_weights}
    (num_parts,) = (yield effects.ReceiveTensor(peer, torch.zeros(1, dtype=torch.int64))).tolist()
    listing = yield from receive_bytes(peer, num_parts * _ENTRY.size)
    entries = [_Entry(*fields) for fields in _ENTRY.iter_unpack(listing.numpy().tobytes())]
    zero = torch.zeros(1, dtype=torch.uint8)
    held |= {entry: zero.expand(entry.num_bytes) for entry in entries if entry.digest == _ZEROS}
    places = {entry: at for at, entry in enumerate(entries) if entry not in held}
    wanted = sorted(places, key=places.__getitem__)
    are_wanted = torch.zeros(num_parts, dtype=torch.uint8)
    are_wanted[list(places.values())] = 1
    yield effects.SendTensor(peer, are_wanted)
    sizes = [entry.num_bytes for entry in wanted]
    received = yield from receive_bytes(peer, sum(sizes), BLOCK_BYTES)
    held |= zip(wanted, torch.split(received, sizes), strict=True)
    if any(_Entry.of(held[entry]) != entry for entry in wanted):
        raise TrainingError(
            f"The state of {peer} was damaged in transit. Check the network and the memory of "
            "both machines."
        )
    *parts, outline = (held[entry] for entry in entries)
    state = _put_parts(unpack_state(outline.numpy().tobytes()), parts)
    reports = state.pop("reports")
    member.copy_peer(Snapshot(**state))
    # Only reports tell which samples a timed round has trained, and the peer's own may be lost.
    for text in reports:
        report = RoundReport.model_validate(json.loads(text) | _NO_WORK)
        member.sent_reports.append(report)
        if member.membership.needs_report:
            yield effects.SendMessage(report)


def receive_bytes(
    peer: str, num_bytes: int, block_bytes: int | None = None
) -> effects.EffectGenerator[Tensor]:
    """Receive bytes that a peer sends at once, or in blocks of this size."""
    data = torch.empty(num_bytes, dtype=torch.uint8)
    for block in torch.split(data, block_bytes or num_bytes):
        block.copy_((yield effects.ReceiveTensor(peer, block)))
    return data


def _snapshot_for_peer(member: GroupMember) -> Snapshot:
    """Return a snapshot without the local parameters and residuals, which a peer would discard."""
    with member.rewound():
        snapshot = replace(member.snapshot(), here_N=None)
        if member.queue is not None:  # Further steps must not change it while it is sent.
            parameters = dict(member.learner.model.named_parameters(remove_duplicate=False))
            changing = {id(parameters.get(name)) for name in member.queue.local.committed.tensors}
            copies = {
                name: copy_to_cpu(values)
                for name, values in snapshot.weights.items()
                if name not in parameters or id(values) in changing
            }
            tensors = filter(is_plain, tree_leaves(snapshot.private))  # A GPU may lack the memory.
            on_host = {id(each): each.detach().to("cpu", copy=True) for each in tensors}
            private = deepcopy(snapshot.private, memo=on_host)
            snapshot = replace(snapshot, weights=snapshot.weights | copies, private=private)
    if member.strategy is None:
        return snapshot
    like = torch.empty(0, dtype=member.learner.trained.dtype)
    memory = member.strategy.inherit_memory(member.memory, member.layout, like)
    # The originals may move to another device while these views are sent.
    views = tree_map(lambda each: each.detach() if isinstance(each, Tensor) else each, memory)
    return replace(snapshot, memory=views)


def _take_parts(tree: Any, parts: list[Tensor]) -> Any:
    """Return the outline of a tree, and append its large tensors to `parts` as bytes."""
    if type(tree) in (dict, OrderedDict):
        return {key: _take_parts(value, parts) for key, value in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(_take_parts(value, parts) for value in tree)
    pieces = tree.vectors if isinstance(tree, Concatenation) else [tree]
    if not all(map(is_plain, pieces)) or sum(p.nbytes for p in pieces) < MIN_PART_BYTES:
        return tree
    first = len(parts)
    parts += (piece.detach().cpu().contiguous().view(-1).view(torch.uint8) for piece in pieces)
    return {_PARTS: (first, len(parts), str(tree.dtype).removeprefix("torch."), [*tree.shape])}


def _put_parts(outline: Any, parts: list[Tensor]) -> Any:
    """Rebuild a tree from its outline. Its tensors share no memory with anything else."""
    if type(outline) is dict and _PARTS in outline:
        first, stop, dtype, shape = outline[_PARTS]
        return torch.cat(parts[first:stop]).view(getattr(torch, dtype)).view(shape)
    if type(outline) is dict:
        return {key: _put_parts(value, parts) for key, value in outline.items()}
    if type(outline) in (list, tuple):
        return type(outline)(_put_parts(value, parts) for value in outline)
    return outline


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
