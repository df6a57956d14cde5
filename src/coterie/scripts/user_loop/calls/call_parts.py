"""The message in which an agent describes a model call, and sends its rows of the outputs."""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from safetensors.torch import load, save
from torch import Tensor

from coterie.scripts.user_loop.calls.rows import Arguments, OwnRows

HEADER = struct.Struct("<QdQQQ?")


@dataclass(frozen=True)
class CallPart:
    """One agent's part of a call. The default says that the agent makes no further call.

    >>> import torch
    >>> part = CallPart(kind=7, stop=2, outputs={0: torch.ones(2)})
    >>> CallPart.decode(part.encode()).outputs, bool(part), bool(CallPart())
    ({0: tensor([1., 1.])}, True, False)
    """

    kind: int = 0  # stands for the number of rows and the shapes of the outputs
    checksum: float = 0.0  # of the arguments
    start: int = 0  # of the agent's rows
    stop: int = 0
    epoch: int = 0  # after which the call was made, if it is an evaluation
    is_last: bool = False  # whether the agent computes all further calls on this micro-batch whole
    outputs: Mapping[int, Tensor] = field(default_factory=dict)  # by their place among all outputs

    @classmethod
    def of(cls, arguments: Arguments, rows: OwnRows, shapes: object = ()) -> CallPart:
        """Describe a call whose whole outputs have these shapes."""
        kind = zlib.crc32(repr((arguments.num_rows, shapes)).encode()) + 1
        return cls(kind, arguments.checksum(), rows.start, rows.stop)

    def __bool__(self) -> bool:
        return self.kind != 0

    def carrying(self, outputs: Mapping[int, Tensor]) -> CallPart:
        """Return this part with copies of some outputs in main memory."""
        copies = {at: each.to("cpu", copy=True).contiguous() for at, each in outputs.items()}
        return replace(self, outputs=copies)

    def is_of_same_call(self, other: CallPart) -> bool:
        """Return whether two agents have made the same call, or both have made none."""
        are_close = math.isclose(self.checksum, other.checksum, rel_tol=1e-4)
        return self.kind == other.kind and are_close

    def encode(self) -> bytes:
        """Return the message."""
        fields = self.kind, self.checksum, self.start, self.stop, self.epoch, self.is_last
        return HEADER.pack(*fields) + save({str(at): each for at, each in self.outputs.items()})

    @classmethod
    def decode(cls, data: bytes) -> CallPart:
        """Return the part that a message holds."""
        outputs = {int(at): each for at, each in load(data[HEADER.size :]).items()}
        kind, checksum, start, stop, epoch, is_last = HEADER.unpack_from(data)
        return cls(kind, checksum, start, stop, epoch, is_last, outputs)


def in_order_of_rows(parts: Sequence[CallPart], num_rows: int) -> list[CallPart]:
    """Sort the parts of a call, or return none unless they hold each of its rows once.

    >>> first, second = CallPart(1, stop=3), CallPart(1, start=3, stop=8)
    >>> in_order_of_rows([second, first], 8) == [first, second], in_order_of_rows([first], 8)
    (True, [])
    """
    ordered = sorted(parts, key=lambda part: (part.start, part.stop))
    starts = [*(part.start for part in ordered), num_rows]
    stops = [0, *(part.stop for part in ordered)]
    return ordered if starts == stops else []
