"""The state of a simulated agent, and the time that its collective operations take."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any, Literal

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.group_changes import GroupReceiver
from coterie.cluster.transport.data.in_memory import PendingCollective
from coterie.errors import CoterieError
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.planner.partition.pipelines import pipeline_times_s
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.runtime import effects
from coterie.sync.exchange import Payload, Reduce
from coterie.world import Device, Link, World

GROUP_SETUP_S = 0.005  # to connect the members of a group
LINK_LIMIT_S = 3.0  # until an agent gives up on a silent link
PROBE_ROUND_TRIPS = 17  # to measure a link


@dataclass
class AgentCoroutine:
    """A running generator of effects: an agent's main loop, or a background synchronisation."""

    generator: Generator[Any, Any, Any]
    waits_for: Literal[
        "", "message", "data", "collective", "result", "background sync", "either"
    ] = ""
    schedule_version: int = 0  # events that were scheduled for an earlier version are ignored
    channel: str = ""  # the channel that it waits on
    result: Any = None  # once it is done
    is_done: bool = False
    computing_since_s: float | None = None
    convert_answer: Callable[[Any], Any] | None = None  # applied to the next answer


@dataclass
class SimulatedAgent:
    """A simulated agent process. The parameter server is an agent without a device."""

    device: Device | None
    inbox: deque[Any] = field(default_factory=deque)
    server_messages: deque[tuple[str, str, bytes]] = field(default_factory=deque)  # from, channel
    assembly: FileAssembler = field(default_factory=FileAssembler)
    groups: GroupReceiver | None = None  # once it has got an announcement
    welcome: messages.Welcome | None = None
    worker: Worker | None = None
    main_coroutine: AgentCoroutine | None = None
    background_sync: AgentCoroutine | None = None  # a synchronisation while it computes
    held_actions: list[Callable[[], None]] | None = None  # delayed while it is stopped or cut off
    is_stopped: bool = False
    stuck_actions: list[Callable[[], None]] | None = None  # delayed while it is stuck
    stuck_since_s: float | None = None
    num_outages: int = 0  # that currently lose its messages to and from the first machine
    num_connections: int = 1
    endpoint: str = ""  # once it has moved
    resumed_s: float = 0.0  # when one of its coroutines last continued

    @property
    def is_waiting(self) -> bool:
        """Whether it only waits for other machines."""
        waits = ("message", "data", "collective", "background sync", "either")
        return all(each.waits_for in waits or each.is_done for each in self.coroutines)

    @property
    def coroutines(self) -> list[AgentCoroutine]:
        """The running coroutines."""
        return list(filter(None, (self.main_coroutine, self.background_sync)))

    def has_abort_order(self) -> bool:
        """Return whether a queued message aborts collective operations."""
        return any(getattr(message, "at_once", False) for message in self.inbox)

    def take_server_message(self, channel: str) -> tuple[str, bytes] | None:
        """Remove and return the next (origin, data) on a channel, if any."""
        for index, (origin, message_channel, data) in enumerate(self.server_messages):
            if message_channel == channel:
                del self.server_messages[index]
                return origin, data
        return None


def collective_call(name: str, membership_version: int, effect: Any) -> PendingCollective:
    """Return the collective operation that an effect takes part in."""
    match effect:
        case effects.FormGroup():
            return PendingCollective(membership_version, "form")
        case effects.AllReduce(vector_N, members):
            return PendingCollective(membership_version, "total", vector_N, members)
        case effects.AllGather(vector_N, members):
            return PendingCollective(membership_version, "gather", vector_N, members)
        case effects.AllToAll(parts, members):
            return PendingCollective(membership_version, "shuffle", None, members, parts)
        case effects.SendRecv(to, origin, vector_N):
            return PendingCollective(membership_version, "swap", vector_N, to=to, origin=origin)
        case effects.SendTensor(peer, vector_N):
            return PendingCollective(membership_version, f"pass:{name}:{peer}", vector_N)
        case effects.ReceiveTensor(peer, into_N):
            return PendingCollective(membership_version, f"pass:{peer}:{name}", into_N)
    raise AssertionError(f"unknown collective operation: {effect}")


def collective_cost_s(
    call: PendingCollective, members: tuple[str, ...], links: tuple[Link, ...]
) -> float:
    """Return the duration of a collective operation on the links among its agents."""
    if call.op == "form":
        return GROUP_SETUP_S
    vectors = call.parts if call.op == "shuffle" else (call.vector_N,)
    num_bytes = sum(vector.nbytes for vector in vectors if vector is not None)
    if call.op.startswith("pass:"):
        return sum(link.latency_s + num_bytes / link.bytes_per_s for link in links)
    if call.op == "swap":
        return max((link.latency_s + num_bytes / link.bytes_per_s for link in links), default=0.0)
    if call.op == "shuffle":
        num_bytes //= max(1, len(members))
    payload = Payload(num_bytes, summable=call.op == "total")
    return Reduce().price(payload, len(members), links)


def value_or_error(run: Callable[[], Any]) -> Any:
    """Return the result of a computation, or the error to raise in the worker."""
    try:
        return run()
    except CoterieError as error:
        return error


def free_memory_bytes(name: str, world: World) -> int:
    """Return the free memory that an agent reports, or 1 TiB if it is not described."""
    reported_bytes = next(
        (device.memory_bytes for device in world.devices if device.name == name), None
    )
    return 1 << 40 if reported_bytes is None else math.ceil(reported_bytes / MEMORY_FRACTION)


def pipeline_pass(
    agent: SimulatedAgent, effect: effects.RunPipeline, name: str, world: World
) -> tuple[float, Any]:
    """Return the time of a batch in a pipeline, and one stage's loss and own time.

    If the layers are unknown, all stages take equally long and transfers take no time.
    """
    assert agent.worker is not None
    assert agent.device is not None
    pipeline = agent.worker.active_strategy.worker_grouping
    share_s = agent.device.step_s(-(-effect.batch.size // len(effect.worker_group)))
    predicted = pipeline_times_s(pipeline, effect.worker_group, name, effect.batch.size, world)
    passing_s, own_s = predicted or (share_s, share_s)
    loss = value_or_error(effect.run_alone)
    return passing_s, loss if isinstance(loss, CoterieError) else (loss, own_s)
