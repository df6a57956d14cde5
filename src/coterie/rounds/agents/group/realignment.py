"""Copies tensors that have drifted by rounding from one agent to others, between two rounds.

If the agents step on the same gradient, the optimizer's tensors are copied with each parameter,
because some optimizers hold a second copy of the weights. Nothing else changes, so an agent keeps
its residuals, its environments and the state of its script.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import Realign
from coterie.errors import Aborted
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.recovery import BLOCK_BYTES, receive_bytes, wait_for_membership
from coterie.rounds.agents.group.step import finish_sync
from coterie.rounds.agents.runtime import effects
from coterie.sync.drift import decode_sketch
from coterie.training.serialization import is_plain, pack_state, unpack_state
from coterie.training.sketches import sketch_of

WEIGHT = ".weight"  # Any other key names a part of the optimizer's state.


def realign(member: GroupMember, order: Realign) -> effects.EffectGenerator[None]:
    """Send or receive the tensors. If that is aborted, each of them is either old or new."""
    yield from finish_sync(member)
    if order.group_version != member.membership.version:
        return
    began_s = yield effects.Now()
    shared = member.shared_names()
    limits = {shared[index]: each for index, each in order.tensors.items() if index < len(shared)}
    try:
        if member.name == order.source:
            yield from _send(member, [*limits], order.targets)
        else:
            yield from _receive(member, limits, order.source)
    except Aborted:
        yield from wait_for_membership(member)
    else:
        member.realign_s = (yield effects.Now()) - began_s


def _send(
    member: GroupMember, names: list[str], peers: tuple[str, ...]
) -> effects.EffectGenerator[None]:
    for name in names:
        packed = bytearray(pack_state((name, _tensors_of(member, name))))
        data = torch.frombuffer(packed, dtype=torch.uint8)
        for peer in peers:
            yield effects.SendTensor(peer, torch.tensor([len(data)]))
            for block in torch.split(data, BLOCK_BYTES):
                yield effects.SendTensor(peer, block)
    for peer in peers:
        yield effects.SendTensor(peer, torch.tensor([0]))


def _receive(
    member: GroupMember, limits: Mapping[str, float], peer: str
) -> effects.EffectGenerator[None]:
    follows_global = member.global_params_N is not None and member.has_global_params()
    try:
        while size := int((yield effects.ReceiveTensor(peer, torch.zeros(1, dtype=torch.int64)))):
            data = yield from receive_bytes(peer, size, BLOCK_BYTES)
            name, received = unpack_state(data.numpy().tobytes())
            if name not in limits:
                continue
            tensors = _tensors_of(member, name)
            own_sketch, sent_sketch = decode_sketch(sketch_of([tensors[WEIGHT], received[WEIGHT]]))
            if own_sketch.distance(sent_sketch) > limits[name]:
                continue  # One of them has changed since the check. The next check finds out which.
            for key, own in tensors.items():
                if key in received and received[key].shape == own.shape:
                    own.detach().copy_(received[key])
    finally:
        if follows_global:
            member.learner.load_vector(member.global_params())


def _tensors_of(member: GroupMember, name: str) -> dict[str, Tensor]:
    """Return the tensors of a parameter that all agents must share, without copying them."""
    trained = member.learner.trained
    index = member.layout.names.index(name)
    if member.global_params_N is not None:
        return {WEIGHT: member.global_params_N[trained.spans[index]]}
    parameter = trained.parameters[index]
    state = member.learner.optimizer.state.get(parameter, {})
    tensors = {str(key): value for key, value in state.items() if is_plain(value)}
    return {**tensors, WEIGHT: parameter}
