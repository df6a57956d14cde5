"""The effects that a worker yields and an executor carries out.

Effects let the same worker run on real sockets and clocks (`launch.processes.agent_process`) and in
virtual time (`engines.simulation`). The executor raises `Aborted` in the worker if a collective
operation is aborted, and it raises a computation's errors at the point where the computation was
requested. The operations of `sync.collective_ops` are effects too.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

from torch import Tensor, nn

from coterie.cluster.transport.control.messages import Membership, WireMessage
from coterie.sync.collective_ops import (
    AllGather,
    AllReduce,
    AllToAll,
    CollectiveOp,
    SendRecv,
)
from coterie.training.learner import ModelLearner
from coterie.types import Batch

__all__ = ["AllGather", "AllReduce", "AllToAll", "SendRecv"]


class WorkerEffect:
    """The base class of all effects other than collective operations."""


@dataclass(frozen=True)
class Now(WorkerEffect):
    """Return the time in seconds on a monotonic clock, once the device has finished its work."""

    awaits_device: bool = True  # False if the device is idle, or its work is timed later


@dataclass(frozen=True)
class WallTime(WorkerEffect):
    """Return the time on a monotonic clock that, unlike `Now`, includes waits for samples."""


@dataclass(frozen=True)
class SendMessage(WorkerEffect):
    """Send a message to the coordinator."""

    message: WireMessage


@dataclass(frozen=True)
class SendInBackground(WorkerEffect):
    """Send the messages that a function generates, while the worker continues."""

    make_messages: Callable[[], Iterable[WireMessage]]


@dataclass(frozen=True)
class ReceiveMessage(WorkerEffect):
    """Wait for the coordinator's next message, and return it."""


@dataclass(frozen=True)
class PollMessage(WorkerEffect):
    """Return the coordinator's next message, or None if there is none."""


@dataclass(frozen=True)
class TakeMessages(WorkerEffect):
    """Return the coordinator's waiting messages of one type, up to the first of another type."""

    kind: type[WireMessage]
    before: type[WireMessage]


@dataclass(frozen=True)
class WatchMessages(WorkerEffect):
    """Return a function that tells a running computation whether such a message has arrived."""

    kind: type[WireMessage]


@dataclass(frozen=True)
class PrefetchLeases(WorkerEffect):
    """Start to request a learner's remote samples as soon as they are leased."""

    learner: ModelLearner


@dataclass(frozen=True)
class AwaitSamples(WorkerEffect):
    """Wait for remote training samples, or raise Aborted if an urgent message arrives first."""

    indices: list[int]


@dataclass(frozen=True)
class Compute(WorkerEffect):
    """Run a function that processes batches of these sizes, and return its value."""

    run: Callable[[], Any]
    batch_sizes: tuple[int, ...]
    awaits_device: bool = True  # False if the device's work is timed with events


@dataclass(frozen=True)
class ComputeMetrics(Compute):
    """Run an evaluation. It may take long without the agent being considered stuck."""


@dataclass(frozen=True)
class StepSimulators(Compute):
    """Run a function that steps simulators, and return the number of steps that it reports."""


@dataclass(frozen=True)
class AwaitUserLoop(WorkerEffect):
    """Run a function that waits for the user's own loop, and return its value."""

    run: Callable[[], Any]


@dataclass(frozen=True)
class ShareValue(WorkerEffect):
    """Return the first agent's JSON value for this key. All agents' scripts must request it."""

    key: str
    value: str
    collected_in: tuple[int, int] | None = None  # see `SharedValue`


@dataclass(frozen=True)
class StreamGradient(WorkerEffect):
    """Run a function that emits parts of a vector, and all-reduce each part in place at once.

    `run` receives the function that emits a part. Every agent must emit parts of the same sizes in
    the same order. The effect returns the value of `run`, whether all sums completed, and the
    seconds of computing without the time spent waiting for others.
    """

    run: Callable[[Callable[[Tensor], None]], Any]
    batch_sizes: tuple[int, ...]


@dataclass(frozen=True)
class SumWithinStep(WorkerEffect):
    """All-reduce a vector from within a computation. Waiting for it does not count as stuck."""

    vector_N: Tensor


@dataclass(frozen=True)
class SendToOthers(WorkerEffect):
    """Send bytes to the group's other agents, without waiting. Each topic keeps its own order."""

    topic: int
    data: bytes


@dataclass(frozen=True)
class ReceiveFrom(WorkerEffect):
    """Return an agent's next bytes on a topic, or None if they take longer than `timeout_s`.

    Waiting for them does not count as stuck.
    """

    member: str
    topic: int
    timeout_s: float | None = None


@dataclass(frozen=True)
class FormGroup(WorkerEffect):
    """Build the process group of a membership."""

    membership: Membership


@dataclass(frozen=True)
class SendTensor(WorkerEffect):
    """Send a vector to one agent."""

    peer: str
    vector_N: Tensor


@dataclass(frozen=True)
class ReceiveTensor(WorkerEffect):
    """Receive a vector of known length from one agent."""

    peer: str
    into_N: Tensor


@dataclass(frozen=True)
class StartCollective(WorkerEffect):
    """Start a collective in the background, and return its handle. Only one runs at a time."""

    collective: EffectGenerator[Any]  # It may also send and receive tensors, and read `WallTime`.


@dataclass(frozen=True)
class PollCollective(WorkerEffect):
    """Return whether a background collective has ended. Even without one, it may raise Aborted."""

    handle: Any


@dataclass(frozen=True)
class AwaitCollective(WorkerEffect):
    """Wait until a background collective ends or is aborted, or `unless` would return a message."""

    handle: Any
    unless: TakeMessages


@dataclass(frozen=True)
class FinishCollective(WorkerEffect):
    """Wait for a collective in the background, and return its result."""

    handle: Any


@dataclass(frozen=True)
class AbandonCollective(WorkerEffect):
    """Leave a background collective whose group no longer exists."""

    handle: Any


@dataclass(frozen=True)
class SendBytes(WorkerEffect):
    """Send bytes through the parameter server's transport, on a channel."""

    to: str
    channel: str
    data: bytes


@dataclass(frozen=True)
class ReceiveBytes(WorkerEffect):
    """Return the sender and the bytes of the next message on a channel of the server's transport.

    The result is None if `wait` is False and nothing has arrived, or if no data has flowed for
    `timeout_s`. A transfer over a slow link may take longer than that.
    """

    channel: str
    wait: bool = True
    timeout_s: float | None = None


@dataclass(frozen=True)
class ReceiveAny(WorkerEffect):
    """Return the coordinator's next message or the channel's next bytes, whichever comes first."""

    channel: str


@dataclass(frozen=True)
class RunPipeline(WorkerEffect):
    """Run one batch through a pipeline, and leave the gradient in the stage's parameters.

    The effect returns the mean loss (on the last stage only) and the seconds that this agent
    computed. `run_alone` computes the same gradient without the others, for simulations.
    """

    membership: Membership
    worker_group: tuple[str, ...]
    stage: nn.Module
    batch: Batch
    criterion: Callable[[Any, Any], Tensor]
    micro_batches: int
    run_alone: Callable[[], float | None]


Effect = WorkerEffect | CollectiveOp
T = TypeVar("T")
EffectGenerator = Generator[Effect, Any, T]
