"""The effects that a worker yields, and that an executor carries out.

So one worker runs on real sockets and clocks (`agents.process`) and in virtual time
(`engines.simulation`). An executor raises `Aborted` into the worker where a collective is aborted,
and errors of a computation where it was requested. Collective operations
(`sync.collective_ops`) are effects too.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from torch import Tensor, nn

from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll, Collective, SendRecv
from coterie.transport.control.messages import Membership, WireMessage
from coterie.types import Batch

__all__ = ["AllGather", "AllReduce", "AllToAll", "SendRecv"]


@dataclass(frozen=True)
class Now:
    """The time in seconds, on a monotonic clock, once the device has finished its work."""


@dataclass(frozen=True)
class SendMessage:
    """Send a message to the coordinator."""

    message: WireMessage


@dataclass(frozen=True)
class SendInBackground:
    """Send the messages that a function generates, while the worker goes on."""

    make_messages: Callable[[], Iterable[WireMessage]]


@dataclass(frozen=True)
class ReceiveMessage:
    """The coordinator's next message, in order."""


@dataclass(frozen=True)
class PollMessage:
    """The coordinator's next message if there is one, else None."""


@dataclass(frozen=True)
class WatchMessages:
    """A function that tells whether a message of this kind waits; a computation may call it."""

    kind: type[WireMessage]


@dataclass(frozen=True)
class Compute:
    """Run a function that processes batches of these sizes; its value."""

    run: Callable[[], Any]
    batch_sizes: tuple[int, ...]


@dataclass(frozen=True)
class ComputeMetrics(Compute):
    """The same for a user's metrics, which may take long: meanwhile the agent is not stuck."""


@dataclass(frozen=True)
class AwaitUserLoop:
    """Run a function that waits for the user's own loop; its value."""

    run: Callable[[], Any]


@dataclass(frozen=True)
class ShareValue:
    """The first agent's value, as JSON, for this key; all agents ask for it. For users' loops."""

    key: str
    value: str


@dataclass(frozen=True)
class StreamGradient:
    """Run a function that emits parts of a vector as it computes them, and sum each at once.

    `run` is called with the function to emit a part with; each part becomes the sum in place.
    Every member emits parts of the same sizes in the same order. Answered by the value of `run`,
    whether all sums were completed, and the seconds of computing, without waiting for others.
    """

    run: Callable[[Callable[[Tensor], None]], Any]
    batch_sizes: tuple[int, ...]


@dataclass(frozen=True)
class CheckReachable:
    """Try to connect to these addresses, by host; which of them answered."""

    endpoints: Mapping[str, str]


@dataclass(frozen=True)
class FormGroup:
    """Build the process group of a membership."""

    membership: Membership


@dataclass(frozen=True)
class SendTensor:
    """Send a vector to one member."""

    peer: str
    vector_N: Tensor


@dataclass(frozen=True)
class ReceiveTensor:
    """Receive a vector of known length from one member."""

    peer: str
    into_N: Tensor


@dataclass(frozen=True)
class StartCollective:
    """Run a collective in the background; a handle to finish it with. One at a time."""

    collective: Collective[Any]


@dataclass(frozen=True)
class FinishCollective:
    """Wait for a collective in the background; its result."""

    handle: Any


@dataclass(frozen=True)
class AbandonCollective:
    """Leave a collective in the background, whose membership is over."""

    handle: Any


@dataclass(frozen=True)
class SendBytes:
    """Send bytes through the parameter server's transport, on a channel."""

    to: str
    channel: str
    data: bytes


@dataclass(frozen=True)
class ReceiveBytes:
    """The next bytes on a channel of the parameter server's transport, and their sender.

    None where there are none and `wait` is false, or where nothing was sent or received for
    `timeout_s`: a slow link may take longer.
    """

    channel: str
    wait: bool = True
    timeout_s: float | None = None


@dataclass(frozen=True)
class ReceiveAny:
    """The coordinator's next message, or bytes as by `ReceiveBytes`, whichever comes first."""

    channel: str


@dataclass(frozen=True)
class RunPipeline:
    """Run one batch through a pipeline; the gradient stays in the parameters of the stage.

    Answered by the mean loss, on the last member, and the seconds that this member computed.
    `run_alone` computes the same gradient without the others, for executors without a pipeline.
    """

    membership: Membership
    worker_group: tuple[str, ...]
    stage: nn.Module
    batch: Batch
    criterion: Callable[[Any, Any], Tensor]
    micro_batches: int
    run_alone: Callable[[], float | None]


Effect = (
    Now
    | SendMessage
    | SendInBackground
    | ReceiveMessage
    | PollMessage
    | WatchMessages
    | Compute
    | AwaitUserLoop
    | ShareValue
    | StreamGradient
    | CheckReachable
    | FormGroup
    | SendTensor
    | ReceiveTensor
    | StartCollective
    | FinishCollective
    | AbandonCollective
    | SendBytes
    | ReceiveBytes
    | ReceiveAny
    | RunPipeline
    | AllReduce
    | AllGather
    | AllToAll
    | SendRecv
)
T = TypeVar("T")
EffectGenerator = Generator[Effect, Any, T]
