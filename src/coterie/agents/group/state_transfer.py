"""Copies one member's state to another, without the tensors that the receiver already has.

The donor lists the length and SHA-256 of each part of its packed state. The receiver asks for those
that are neither among its own weights nor all zero, each once. So frozen weights stay where they
are, and parameters that the state holds under several names are sent once.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.runtime import effects
from coterie.errors import TrainingError
from coterie.training.serialization import state_parts
from coterie.training.snapshot import Snapshot

_ENTRY = struct.Struct("<Q32s")
_ZEROS = bytes(32)  # in place of the digest of a part that is all zero


class _Entry(NamedTuple):
    """What identifies a part."""

    num_bytes: int
    digest: bytes

    @classmethod
    def of(cls, part: memoryview) -> _Entry:
        is_zero = not np.frombuffer(part, np.uint8).any()
        return cls(len(part), _ZEROS if is_zero else hashlib.sha256(part).digest())


def send_state(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Send what a peer lacks of this member's state."""
    parts = state_parts(vars(_snapshot_for_peer(member)))
    listing = _as_tensor(_ENTRY.pack(*_Entry.of(part)) for part in parts)
    yield effects.SendTensor(peer, torch.tensor([len(parts)]))
    yield effects.SendTensor(peer, listing)
    are_wanted = yield effects.ReceiveTensor(peer, torch.zeros(len(parts), dtype=torch.uint8))
    pairs = zip(parts, are_wanted.tolist(), strict=True)
    yield effects.SendTensor(peer, _as_tensor(part for part, is_wanted in pairs if is_wanted))


def receive_state(member: GroupMember, peer: str) -> effects.EffectGenerator[None]:
    """Take over a peer's state; TrainingError if it was damaged."""
    _, *own_weights = state_parts(member.learner.weight_views())
    held = {_Entry.of(part): part for part in own_weights}
    (num_parts,) = (yield effects.ReceiveTensor(peer, torch.zeros(1, dtype=torch.int64))).tolist()
    into = torch.zeros(num_parts * _ENTRY.size, dtype=torch.uint8)
    listing = (yield effects.ReceiveTensor(peer, into)).numpy().tobytes()
    entries = [_Entry(*fields) for fields in _ENTRY.iter_unpack(listing)]
    held |= {e: memoryview(bytes(e.num_bytes)) for e in set(entries) if e.digest == _ZEROS}
    places = {entry: at for at, entry in enumerate(entries) if entry not in held}
    wanted = sorted(places, key=places.__getitem__)
    are_wanted = torch.zeros(num_parts, dtype=torch.uint8)
    are_wanted[list(places.values())] = 1
    yield effects.SendTensor(peer, are_wanted)
    into = torch.empty(sum(entry.num_bytes for entry in wanted), dtype=torch.uint8)
    rest = (yield effects.ReceiveTensor(peer, into)).numpy().data
    for entry in wanted:
        held[entry], rest = rest[: entry.num_bytes], rest[entry.num_bytes :]
        if _Entry.of(held[entry]) != entry:
            raise TrainingError(f"expected the state of {peer} whole, found it damaged in transit")
    member.copy_peer(Snapshot.from_bytes(b"".join(held[entry] for entry in entries)))


def _snapshot_for_peer(member: GroupMember) -> Snapshot:
    """Without what a peer would discard: local parameters, and residuals of compression."""
    snapshot = replace(member.snapshot(), here_N=None)
    if member.strategy is None:
        return snapshot
    memory = member.strategy.inherit(member.memory, member.layout, member.global_params())
    return replace(snapshot, memory=memory)


def _as_tensor(parts: Iterable[bytes | memoryview]) -> Tensor:
    return torch.frombuffer(bytearray().join(parts), dtype=torch.uint8)
