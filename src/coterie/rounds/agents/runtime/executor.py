"""Carries out a worker's effects with real sockets, clocks, threads and transports."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import Tensor

from coterie.cluster.transport.control.channel import ControlClient, Inbox, messages_before
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.messages import (
    Membership,
    RoundReport,
    RunFailed,
    SharedValue,
    WireMessage,
)
from coterie.cluster.transport.data.peer_contacts import key_of
from coterie.cluster.transport.data.peer_streams import PeerLost
from coterie.cluster.transport.data.pipeline import PipelineTransport, WaitContext
from coterie.cluster.transport.data.process_group import PeerToPeerTransport
from coterie.cluster.transport.data.relay import RelayCollectives, ServerTransport
from coterie.cluster.transport.data.relay_mailbox import Mailbox
from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.errors import Aborted, CoterieError, PeerUnreachable, TrainingError
from coterie.machine.compute.step_delay import StepDelay
from coterie.machine.compute.torch_device import device_time_s
from coterie.machine.network.addresses import host_of, peer_endpoint, time_dials
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.file_sender import FileSender


def run_effects(run_loop: Generator[Any, Any, str], execute: Callable[[Any], Any]) -> str:
    """Carry out a run loop's effects until it ends, and return the reason why it ended."""
    answer: Any = None
    error: Exception | None = None  # of an effect, for the run loop to handle
    while True:
        try:
            effect = run_loop.throw(error) if error is not None else run_loop.send(answer)
        except StopIteration as end:
            return str(end.value)
        error = None
        try:
            answer = execute(effect)
        except Exception as raised:
            error = raised


class AgentTransports:
    """The transports of one agent. The membership determines which of them is active.

    Remote agents reach the parameter server through the coordinator's port forwarder.
    """

    def __init__(
        self, address: str, key: JoinKey, own_name: str, inbox: Inbox, forwarder_endpoint: str = ""
    ) -> None:
        self._address = address
        self._key = key
        self._own_name = own_name
        self._inbox = inbox
        self.forwarder_endpoint = forwarder_endpoint
        self.coordinator_host = host_of(forwarder_endpoint)
        self.encrypts = True  # The job can turn this off before the first group is formed.
        self.file_sender = FileSender()
        self.on_post: Callable[[bytes], object] = lambda data: None  # It must not block.
        self.server_transport: ServerTransport | None = None
        self._server_address = ""
        self._active_transport: PeerToPeerTransport | RelayCollectives | None = None
        self._pipeline: PipelineTransport | None = None
        self._p2p_transport: PeerToPeerTransport | None = None
        self._pipeline_group: tuple[int, tuple[str, ...]] | None = None

    @property
    def p2p_transport(self) -> PeerToPeerTransport:
        """The peer-to-peer transport, which listens for other agents from its first use on."""
        if self._p2p_transport is None:
            self._p2p_transport = PeerToPeerTransport(
                self._address, self._inbox, self.encrypts, self.coordinator_host
            )
            self._p2p_transport.links.on_post = lambda key, parts: self.on_post(b"".join(parts))
        return self._p2p_transport

    @property
    def contact(self) -> str:
        """What other agents need to connect to this one, or "" while it does not listen."""
        return self._p2p_transport.contact if self._p2p_transport else ""

    @property
    def moved_bytes(self) -> int:
        """A count that grows while data moves to or from peers or the server."""
        p2p = self._p2p_transport
        server = self.server_transport
        server_bytes = server.sent_bytes + server.received_bytes if server else 0
        return server_bytes + (p2p.links.moved_bytes if p2p else 0)

    def move(self, address: str, coordinator_endpoint: str) -> None:
        """Follow this machine and the coordinator to their current addresses, or raise OSError."""
        forwarder_endpoint = self.forwarder_endpoint and coordinator_endpoint
        if (address, forwarder_endpoint) == (self._address, self.forwarder_endpoint):
            return
        self.coordinator_host = host_of(forwarder_endpoint)
        if self._p2p_transport is not None:
            self._p2p_transport.coordinator_host = self.coordinator_host
            self._p2p_transport.links.move(address, self.coordinator_host)
        self._address = address
        self.forwarder_endpoint = forwarder_endpoint

    def introduce(self, contacts: Iterable[str]) -> None:
        """Let these agents connect, and connect to them in the background."""
        if self._p2p_transport is not None:
            self._p2p_transport.links.introduce(filter(key_of, contacts))

    def post(self, contact: str, data: bytes) -> None:
        """Send bytes to an agent's `on_post` in the background. They are lost if the link fails."""
        if self._p2p_transport is not None and key_of(contact):
            self._p2p_transport.links.post(contact, [data])

    def measure_link(self, peer: str, contact: str) -> LinkEstimate:
        """Measure the link to an agent to which this one has been introduced, from any thread."""
        self.introduce([contact])
        try:
            return self.p2p_transport.links.measure(contact)
        except PeerLost as error:
            raise PeerUnreachable(peer) from error

    @property
    def active_transport(self) -> PeerToPeerTransport | RelayCollectives:
        """The transport of the current group."""
        return self._active_transport or self.p2p_transport

    def form_group(self, membership: Membership) -> None:
        """Build the group of a membership, or connect to its server."""
        if not membership.server_address:
            self._active_transport = self.p2p_transport
            self.p2p_transport.form(
                membership.version,
                membership.members,
                self._own_name,
                membership.contacts,
                membership.devices,
            )
            return
        if self.server_transport is None or self._server_address != membership.server_address:
            self._close_server()  # the previous server has died, and its messages are lost
            self.server_transport = self.connect_to_server(membership.server_address)
            self._server_address = membership.server_address
        self._active_transport = self.server_transport
        if not membership.is_asynchronous:
            self.server_transport.discard("server")  # responses from the previous membership
            self.server_transport.form(membership.version, membership.members)

    def dial(self, endpoints: Mapping[str, str]) -> dict[str, float | None]:
        """Return the round trip to each peer's endpoint, or None if it is unreachable."""
        host = self.coordinator_host
        return time_dials({name: peer_endpoint(each, host) for name, each in endpoints.items()})

    def connect_to_server(self, server_address: str) -> ServerTransport:
        """Connect to the server at host:port#key. The caller must close the connection."""
        return ServerTransport(
            server_address, self._key, self._own_name, self._inbox, self.forwarder_endpoint
        )

    def pipeline(
        self, membership: Membership, worker_group: tuple[str, ...], while_waiting: WaitContext
    ) -> PipelineTransport:
        """Return the pipeline of a group of agents, and build it on first use in a membership."""
        if self._pipeline is None:
            self._pipeline = PipelineTransport(self.p2p_transport.links, self._inbox, while_waiting)
        if self._pipeline_group != (membership.version, worker_group):
            self._pipeline_group = None
            contacts = dict(zip(membership.members, membership.contacts, strict=True))
            self._pipeline.form(membership.version, worker_group, self._own_name, contacts)
            self._pipeline_group = (membership.version, worker_group)
        return self._pipeline

    def mailbox(self) -> Mailbox:
        """Return the connection to the parameter server, or raise Aborted if there is none."""
        if self.server_transport is None:
            raise Aborted("there is no server")
        return self.server_transport

    def close(self) -> None:
        """Disconnect from the peers and the server."""
        if self._p2p_transport is not None:
            self._p2p_transport.close()
        self._close_server()

    def _close_server(self) -> None:
        if self.server_transport is not None:
            self.server_transport.close()


class AgentEffectExecutor:
    """Carries out the effects of one agent."""

    def __init__(
        self,
        name: str,
        client: ControlClient,
        transports: AgentTransports,
        rest_s: Callable[[float], float],
    ) -> None:
        self._name = name
        self._client = client
        self._transports = transports
        self._rest_s = rest_s
        self._reported_cpu_s = time.process_time()
        self._delay = StepDelay()
        self._collectives = weakref.WeakSet[BackgroundCollective]()

    def __call__(self, effect: effects.Effect) -> Any:
        """Carry out an effect, and raise Aborted if a collective operation is aborted."""
        match effect:
            case effects.Now(awaits_device):
                return device_time_s() if awaits_device else time.perf_counter()
            case effects.WallTime():
                return time.monotonic()
            case effects.TakeMessages(kind, before):
                return self._client.inbox.take(kind, before)
            case effects.SendMessage(message):
                return self._client.send(self._with_cpu_time(message))
            case effects.SendInBackground(make_messages):
                return self._send_in_background(make_messages)
            case effects.ReceiveMessage():
                return self._client.inbox.get()
            case effects.PollMessage():
                return self._client.inbox.get(0.0)
            case effects.WatchMessages(kind):
                return lambda: self._client.inbox.has_message(kind)
            case effects.ComputeMetrics(run, _):
                return self._compute(run, is_limited=False)
            case effects.Compute(run, _, awaits_device):
                is_exchanging = any(each.ended_s is None for each in self._collectives)
                with self._delay.measuring() if is_exchanging else nullcontext():
                    return self._compute(run, awaits_device=awaits_device)
            case effects.AwaitUserLoop(run):
                return run()
            case effects.ShareValue(key, value, when):
                own = SharedValue(key=key, value=value, collected_in=when)
                return self._share_value(own)
            case effects.AbandonCollective(handle):
                return handle.leave()
        if self._client.inbox.has_urgent():
            raise Aborted("a new membership was announced")
        return self._communicate(effect)

    def _share_value(self, own: SharedValue) -> str:
        """Count the call as progress, because the coordinator does not respond to a stuck agent."""
        self._client.note_progress()
        return self._client.share_value(own)

    def _with_cpu_time(self, message: WireMessage) -> WireMessage:
        """Add this process's CPU time to a round report. Other messages pass unchanged."""
        if not isinstance(message, RoundReport):
            return message
        before_s, self._reported_cpu_s = self._reported_cpu_s, time.process_time()
        sync_s = self._delay.take_s(message.compute_s)
        return message.model_copy(
            update={"cpu_s": self._reported_cpu_s - before_s, "sync_s": sync_s}
        )

    def _communicate(self, effect: effects.Effect) -> Any:
        match effect:
            case effects.StreamGradient(run, _):
                return self._stream_gradient(run)
            case effects.SumWithinStep(vector_N):
                with self._waiting_for_peers():
                    return self._transports.active_transport.all_reduce(vector_N)
            case effects.SendToOthers(topic, data):
                return self._transports.active_transport.send_to_others(topic, data)
            case effects.ReceiveFrom(member, topic, timeout_s):
                with self._waiting_for_peers():
                    return self._transports.active_transport.receive_from(member, topic, timeout_s)
            case effects.FormGroup(membership):
                return self._transports.form_group(membership)
            case effects.StartCollective(collective):
                started = BackgroundCollective(collective, self._transports, self._client.inbox)
                self._collectives.add(started)
                return started
            case effects.FinishCollective(handle):
                return handle.finish()
            case effects.AwaitCollective(handle, unless):
                return handle.wait(unless)
            case effects.PollCollective(handle):
                return handle is not None and handle.ended_s is not None
            case effects.RunPipeline():
                return self._run_pipeline(effect)
            case effects.SendBytes(to, channel, data):
                return self._transports.mailbox().send_message(to, channel, data)
            case effects.ReceiveBytes():
                return self._receive_bytes(effect)
        return run_collective_op(self._transports.active_transport, effect)

    def _send_in_background(self, make_messages: Callable[[], Iterable[WireMessage]]) -> None:
        def send_all() -> None:
            try:
                for message in make_messages():  # one at a time, so that reports pass between them
                    self._client.send_and_wait(message)
            except Exception as error:  # nobody waits for this thread, so report it
                self._client.send(RunFailed(reason=f"{self._name}: {error}"))

        threading.Thread(target=send_all, daemon=True).start()

    def _compute(
        self,
        run: Callable[[], Any],
        waited_s: Callable[[], float] = lambda: 0.0,
        is_limited: bool = True,  # whether the coordinator may find this agent stuck
        awaits_device: bool = True,
    ) -> Any:
        # The device of a throttled agent has to be idle while the agent rests.
        clock = device_time_s if awaits_device or self._rest_s(1.0) else time.perf_counter
        began_s = time.perf_counter()
        self._client.computing_since_s = time.monotonic() if is_limited else None
        try:
            value = run()
            computed_s = clock() - began_s - waited_s()
        finally:
            self._client.computing_since_s = None
        rest_s = self._rest_s(computed_s)
        if rest_s > 0:
            time.sleep(rest_s)
        return value

    @contextmanager
    def _waiting_for_peers(self) -> Iterator[None]:
        """Keep this agent from being reported as stuck while a computation waits for others."""
        is_limited = self._client.computing_since_s is not None
        self._client.computing_since_s = None
        try:
            yield
        finally:
            self._client.computing_since_s = time.monotonic() if is_limited else None

    def _receive_bytes(self, effect: effects.ReceiveBytes) -> Any:
        mailbox = self._transports.mailbox()
        inbox = self._client.inbox
        channel = effect.channel
        if effect.timeout_s is not None:
            mailbox.await_message(channel, effect.timeout_s)
            if inbox.has_urgent():
                raise Aborted("a new membership was announced")
        is_blocking = effect.wait and effect.timeout_s is None
        if is_blocking or mailbox.has_message(channel):
            return mailbox.receive_message(channel)
        return None

    def _stream_gradient(self, run: Callable[[Callable[[Tensor], None]], Any]) -> Any:
        sums = self._transports.p2p_transport.stream_all_reduce()
        is_complete = True
        began_s = time.perf_counter()
        try:
            with self._delay.measuring():
                value = self._compute(lambda: run(sums.add))
        finally:  # others have begun the same sums, even if this agent's computation failed
            computed_s = time.perf_counter() - began_s  # `_compute` has waited for the device
            try:
                sums.finish()
            except Aborted:
                is_complete = False
        return value, is_complete, computed_s

    def _run_pipeline(self, effect: effects.RunPipeline) -> Any:
        worker_group = effect.worker_group
        data = effect.batch.data
        pipeline = self._transports.pipeline(
            effect.membership, worker_group, self._waiting_for_peers
        )
        inputs = data[0] if self._name == worker_group[0] else None
        targets = data[1] if self._name == worker_group[-1] else None
        began_s = device_time_s()
        loss = self._compute(
            lambda: pipeline.compute_gradients(
                effect.stage, inputs, targets, effect.criterion, effect.micro_batches
            ),
            lambda: pipeline.waited_s,
        )
        return loss, device_time_s() - began_s - pipeline.waited_s


def run_collective_op(transport: PeerToPeerTransport | RelayCollectives, effect: Any) -> Any:
    """Run one collective operation, or send or receive a tensor."""
    match effect:
        case effects.AllReduce(vector_N, among):
            return transport.all_reduce(vector_N, among)
        case effects.AllGather(vector_N, among):
            return transport.all_gather(vector_N, among)
        case effects.AllToAll(parts, among):
            return transport.all_to_all(parts, among)
        case effects.SendRecv(to, origin, vector_N):
            return transport.send_receive(to, origin, vector_N)
        case effects.SendTensor(peer, vector_N):
            return transport.send(peer, vector_N)
        case effects.ReceiveTensor(peer, into_N):
            return transport.receive(peer, into_N)
    raise AssertionError(f"no such effect: {effect}")


class BackgroundCollective:
    """A collective that runs in a thread while its agent computes."""

    def __init__(self, collective: Any, transports: AgentTransports, inbox: Inbox) -> None:
        self._transport = transports.active_transport
        self._inbox = inbox
        self._collective = collective
        self._is_abandoned = False
        self.ended_s: float | None = None
        self._value: Any = None
        self._error: Exception | None = None
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        answer: Any = None
        try:
            while True:
                effect = self._collective.send(answer)
                if self._is_abandoned:  # It must not join the collectives of a later membership.
                    break
                if isinstance(effect, effects.WallTime):
                    answer = time.monotonic()
                else:
                    answer = run_collective_op(self._transport, effect)
        except StopIteration as end:
            self._value = end.value
        except Exception as error:  # raised by `finish`
            self._error = error
        self.ended_s = time.monotonic()
        self._inbox.notify()

    def leave(self) -> None:
        """Stop taking part in the collective."""
        self._is_abandoned = True

    def wait(self, unless: effects.TakeMessages) -> None:
        """Block until the collective ends or is aborted, or a message matches `unless`."""

        def can_continue() -> bool:
            found = messages_before(self._inbox.waiting(), unless.kind, unless.before)
            return bool(found) or self.ended_s is not None

        self._inbox.wait(can_continue)

    def finish(self) -> Any:
        """Wait for the result and return it, or raise Aborted if the collective was aborted."""
        if not self._inbox.wait(lambda: self.ended_s is not None):
            self.leave()
            raise Aborted("a new membership ended the collective")
        if isinstance(self._error, CoterieError):
            raise self._error
        if self._error is not None:
            raise TrainingError(f"a collective failed: {self._error}") from self._error
        return self._value
