"""Copies one agent's state to another, without the tensors that the receiver already has.

The donor lists the length and the SHA-256 of each part of its state. The receiver requests the
parts that are neither among its own weights nor all zero, each of them once. Frozen weights and
tied parameters are therefore not sent again.

Only torch copies the values. A copy in Python would hold the GIL and delay the heartbeats.
"""

from __future__ import annotations

import hashlib
import struct
from collections import OrderedDict
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.agents.group.member import GroupMember
from coterie.agents.runtime import effects
from coterie.errors import TrainingError
from coterie.training.serialization import Concatenation, pack_state, unpack_state
from coterie.training.snapshot import Snapshot

MIN_PART_BYTES = 1 << 10  # smaller tensors stay in the outline of the state
BLOCK_BYTES = 16 << 20  # of one message

_ENTRY = struct.Struct("<Q32s")
_ZEROS = bytes(32)  # in place of the digest of a part that is all zero
_PARTS = "coterie.parts"  # in an outline, marks the place of a tensor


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
    parts: list[Tensor] = []
    outline = _take_parts(vars(_snapshot_for_peer(member)), parts)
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
    own_weights: list[Tensor] = []
    _take_parts(member.learner.weight_views(), own_weights)
    held = {_Entry.of(part): part for part in own_weights}
    (num_parts,) = (yield effects.ReceiveTensor(peer, torch.zeros(1, dtype=torch.int64))).tolist()
    listing = yield from _receive_bytes(peer, num_parts * _ENTRY.size)
    entries = [_Entry(*fields) for fields in _ENTRY.iter_unpack(listing.numpy().tobytes())]
    zero = torch.zeros(1, dtype=torch.uint8)
    held |= {entry: zero.expand(entry.num_bytes) for entry in entries if entry.digest == _ZEROS}
    places = {entry: at for at, entry in enumerate(entries) if entry not in held}
    wanted = sorted(places, key=places.__getitem__)
    are_wanted = torch.zeros(num_parts, dtype=torch.uint8)
    are_wanted[list(places.values())] = 1
    yield effects.SendTensor(peer, are_wanted)
    sizes = [entry.num_bytes for entry in wanted]
    received = yield from _receive_bytes(peer, sum(sizes), BLOCK_BYTES)
    held |= zip(wanted, torch.split(received, sizes), strict=True)
    if any(_Entry.of(held[entry]) != entry for entry in wanted):
        raise TrainingError(
            f"The state of {peer} was damaged in transit. Check the network and the memory of "
            "both machines."
        )
    *parts, outline = (held[entry] for entry in entries)
    member.copy_peer(Snapshot(**_put_parts(unpack_state(outline.numpy().tobytes()), parts)))


def _receive_bytes(
    peer: str, num_bytes: int, block_bytes: int | None = None
) -> effects.EffectGenerator[Tensor]:
    data = torch.empty(num_bytes, dtype=torch.uint8)
    for block in torch.split(data, block_bytes or num_bytes):
        block.copy_((yield effects.ReceiveTensor(peer, block)))
    return data


def _snapshot_for_peer(member: GroupMember) -> Snapshot:
    """Return a snapshot without the local parameters and residuals, which a peer would discard."""
    snapshot = replace(member.snapshot(), here_N=None)
    if member.strategy is None:
        return snapshot
    memory = member.strategy.inherit_memory(member.memory, member.layout, member.global_params())
    return replace(snapshot, memory=memory)


def _take_parts(tree: Any, parts: list[Tensor]) -> Any:
    """Return the outline of a tree, and append its large tensors to `parts` as bytes."""
    if type(tree) in (dict, OrderedDict):
        return {key: _take_parts(value, parts) for key, value in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(_take_parts(value, parts) for value in tree)
    pieces = tree.vectors if isinstance(tree, Concatenation) else [tree]
    if not all(map(_is_plain, pieces)) or sum(p.nbytes for p in pieces) < MIN_PART_BYTES:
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


def _is_plain(value: object) -> bool:
    """Return whether a value is a dense tensor whose memory holds exactly its values."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter):
        return False
    is_special = value.is_nested or value.is_quantized or value.is_meta or value.is_complex()
    return value.layout == torch.strided and not is_special


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
