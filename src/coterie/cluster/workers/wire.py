"""The messages between a coordinator and its stages: JSON values and raw tensors.

Only messages with tensors import torch, which the front server of replicas does without.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

CREATE = "create_service"  # the command that every service has
REPLICA = "replica"  # the service that gets forwarded HTTP requests
FORWARDED = b""  # precedes such a request in place of a command's header
LINK = "link."  # begins the names of the commands of `LinkService`


class Tickets(NamedTuple):
    """Names the outputs that a command exchanges with other agents. 0 stands for none."""

    source: int  # of the output that it waits for
    target: int  # under which its own output is kept, instead of being returned
    oldest: int  # Earlier tickets belong to work that has ended or was abandoned.


@dataclass(frozen=True)
class Message:
    """A request or a response. Its tensors are sent without a copy, so they must not change.

    >>> import torch
    >>> sent = Message({"step": 3}, {"x": torch.tensor([[1.5]], dtype=torch.bfloat16)})
    >>> Message.from_frames(sent.frames())
    Message(values={'step': 3}, tensors={'x': tensor([[1.5000]], dtype=torch.bfloat16)})
    """

    values: dict[str, Any] = field(default_factory=dict)
    tensors: dict[str, Tensor] = field(default_factory=dict)
    data: bytes = field(default=b"", repr=False)  # for a sender without torch

    def after(self, previous: Message) -> Message:
        """Complete a request with the output of the previous stage."""
        return Message(self.values | previous.values, previous.tensors | self.tensors)

    def frames(self) -> list[Any]:
        """Serialise the message as a header and one frame for each tensor."""
        layout = [[name, str(each.dtype), each.shape] for name, each in self.tensors.items()]
        frames = [json.dumps([self.values, layout]).encode(), *map(_raw, self.tensors.values())]
        return [*frames, self.data] if self.data else frames

    @classmethod
    def from_frames(cls, frames: Sequence[Any]) -> Message:
        """Restore a message, with tensors on the CPU that own their memory."""
        values, layout = json.loads(bytes(frames[0]))
        tensors = {
            name: _flat_tensor(data, dtype).reshape(shape)
            for (name, dtype, shape), data in zip(layout, frames[1 : len(layout) + 1], strict=True)
        }
        return cls(values, tensors, b"".join(frames[len(layout) + 1 :]))


def without_tensors(frames: Sequence[Any]) -> list[Any]:
    """Return the frames of a message that has only the values of this one."""
    return Message(json.loads(bytes(frames[0]))[0]).frames()


def _raw(tensor: Tensor) -> Any:
    import torch

    if not tensor.numel():
        return b""
    # A tensor with one element counts as contiguous whatever its stride is.
    flat = tensor.detach().cpu().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy()


def _flat_tensor(data: Any, dtype_name: str) -> Tensor:
    import torch

    dtype = vars(torch)[dtype_name.removeprefix("torch.")]
    if not len(data):
        return torch.empty(0, dtype=dtype)
    return torch.frombuffer(bytearray(data), dtype=dtype)
