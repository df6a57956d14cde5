"""The control channel between agents and the coordinator: ZeroMQ on one port, secured by CURVE.

Agents connect, and reconnect for as long as the run may exist. Each agent has a thread that sends
heartbeats while the main thread computes. That thread also fills an inbox, whose urgent messages
interrupt collective operations.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Any

import zmq
from pydantic import ValidationError

import coterie
from coterie.cluster.transport.connection.channels import CONTROL
from coterie.cluster.transport.connection.dialer import TICK_S, Dialer
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.locator import Locator, addresses_environment
from coterie.cluster.transport.connection.probe import PROBE_REQUEST, ProbeResponse, probe
from coterie.cluster.transport.connection.sockets import sender_key
from coterie.cluster.transport.connection.zero_copy import tracked_frame
from coterie.cluster.transport.control.admission import REVOKED, Admission, to_agent_name
from coterie.cluster.transport.control.agent_names import (
    NAME_REQUEST_START,
    AgentNames,
    NameRequest,
)
from coterie.cluster.transport.control.encoding import (
    BadMessage,
    decode_from_agent,
    decode_from_coordinator,
    encode,
    encode_refusal,
    incompatibility,
    version_refusal,
)
from coterie.cluster.transport.control.group_changes import GroupReceiver
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import (
    HEARTBEAT_S,
    Dismissal,
    Heartbeat,
    Hello,
    Membership,
    Reconnected,
    SharedValue,
    Stop,
    WireMessage,
)
from coterie.cluster.transport.control.run_port import RunPort
from coterie.errors import JoinError, TrainingError
from coterie.machine.host.identity import machine_id
from coterie.machine.network.addresses import address_towards, doctor_advice
from coterie.machine.network.obstacles import unreachable_advice
from coterie.runs.folder.liveness import clear_mark, mark_alive
from coterie.runs.log.event_text import printable

CLOSE_FRAME = b""  # no message has an empty frame
LISTS_FRAME = b"lists"  # precedes the lists of a group on their way to the client's thread
REPEAT_S = 1.0  # between requests for a shared value
CONNECT_TIMEOUT_S = 15.0  # A run that this process has never reached has to respond in this time.

_PROCESS_TOKEN = secrets.token_hex(8)  # identifies this process when it reconnects
# An agent's ranks and its relaunched process stay admitted after a temporary key has expired.
IDENTITY_VARIABLE = "COTERIE_AGENT_IDENTITY"
_INHERITED_IDENTITY = os.environ.pop(IDENTITY_VARIABLE, "")


def messages_before(waiting: Iterable[Any], kind: type, before: type) -> list[Any]:
    """Return the messages of one type, up to the first of another type.

    >>> messages_before([1, "a", 2, 0.5, 3], int, before=float)
    [1, 2]
    """
    leading = takewhile(lambda message: not isinstance(message, before), waiting)
    return [message for message in leading if isinstance(message, kind)]


def take_messages(waiting: deque[Any], kind: type, before: type) -> list[Any]:
    """Remove and return the messages that `messages_before` finds."""
    taken = messages_before(waiting, kind, before)
    for message in taken:
        waiting.remove(message)
    return taken


class Inbox:
    """A queue of received messages, with a condition variable that other waits can share."""

    def __init__(self) -> None:
        self._messages: deque[Any] = deque()
        self._condition = threading.Condition()
        self.observe: Callable[[Any], None] = lambda message: None  # It must not block.

    def put(self, message: Any) -> None:
        """Add a message and wake all waiting threads."""
        self.observe(message)
        with self._condition:
            self._messages.append(message)
            self._condition.notify_all()

    def notify(self) -> None:
        """Wake all waiting threads to check their condition again."""
        with self._condition:
            self._condition.notify_all()

    def get(self, timeout_s: float | None = None) -> Any | None:
        """Return the next message, or None after `timeout_s`."""
        with self._condition:
            self._condition.wait_for(lambda: bool(self._messages), timeout_s)
            return self._messages.popleft() if self._messages else None

    def take(self, kind: type, before: type) -> list[Any]:
        """Remove and return the waiting messages of one type, up to the first of another type."""
        with self._condition:
            return take_messages(self._messages, kind, before)

    def waiting(self) -> list[Any]:
        """Return the messages that are waiting, without removing them."""
        return list(self._messages)

    def has_message(self, kind: type = object) -> bool:
        """Check whether a message is waiting, optionally of a given type."""
        return any(isinstance(message, kind) for message in list(self._messages))

    def has_urgent(self) -> bool:
        """Check whether a waiting message aborts the current synchronisation."""
        return any(getattr(message, "at_once", False) for message in list(self._messages))

    def wait(self, done: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait for `done()`, an urgent message or the timeout, and return `done()`."""
        with self._condition:
            self._condition.wait_for(lambda: done() or self.has_urgent(), timeout_s)
            return done()


class ControlClient:
    """An agent's end of the control channel."""

    def __init__(self, endpoint: str, key: JoinKey, identity: str) -> None:
        self.inbox = Inbox()
        self.disconnect_reason = ""  # why this end gave up the connection, if it did
        self.dismissed = threading.Event()  # set by the reply to a LeaveRequest
        self.computing_since_s: float | None = None  # on the monotonic clock, while computing
        self.last_received_s = time.monotonic()
        self.memory_bytes: Callable[[], int] = lambda: 0  # for heartbeats; 0 discloses nothing
        # Returns True to keep a message from the inbox. It must not block.
        self.intercept: Callable[[Any], bool] = lambda message: False
        # Returns further fields for each heartbeat. It must not block.
        self.heartbeat_fields: Callable[[], dict[str, Any]] = dict
        # Sends the lists of a group to the agent with a contact. It must not block.
        self.post_lists: Callable[[str, bytes], object] = lambda contact, lists: None
        self._context = zmq.Context()
        self._context.setsockopt(zmq.SNDHWM, 0)
        self._dialer = Dialer(self._context, CONTROL, Locator.of(endpoint, key), identity.encode())
        self._held = deque[list[zmq.Frame]]()  # until there is a connection
        self._outgoing = self._context.socket(zmq.PUSH)
        self._outgoing.bind("inproc://outgoing")
        self._send_lock = threading.Lock()  # ZeroMQ sockets are not thread-safe
        self._shared_values: dict[str, str] = {}
        self._has_shared_value = threading.Condition()
        self.stop_reason = ""  # why this agent has to leave at once
        self.mismatch = ""  # that reason, if this agent's data, weights or libraries differ
        self.should_rejoin = False  # whether it then has to join again
        self._is_closed = False
        self._groups = GroupReceiver(lambda contact, lists: self.post_lists(contact, lists))
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def is_connected(self) -> bool:
        """Whether the coordinator replies to pings, even if it is too busy to send."""
        return self._dialer.is_connected and not self._is_closed

    @property
    def endpoint(self) -> str:
        """The coordinator's current HOST:PORT."""
        return self._dialer.locator.endpoint

    @property
    def num_connections(self) -> int:
        """The number of connections so far. Messages may have been lost between two of them."""
        return self._dialer.num_connections

    @property
    def round_trip_s(self) -> float:
        """The measured round trip to the coordinator, including the time in queues."""
        return self._dialer.round_trip_s

    def send(self, message: WireMessage) -> None:
        """Queue a message from any thread without blocking. After `close`, it is discarded."""
        self._hand_to_thread(encode(message))

    def receive_lists(self, lists: bytes) -> None:
        """Take the lists of a group that another agent has sent. Any thread may call this."""
        self._hand_to_thread([LISTS_FRAME, lists])

    def _hand_to_thread(self, frames: list[bytes]) -> None:
        with self._send_lock:
            if not self._is_closed:
                self._outgoing.send_multipart(frames)

    def send_and_wait(self, message: WireMessage) -> None:
        """Send a message, and wait until it has left the unbounded queue."""
        *frames, last = encode(message)
        tracked = tracked_frame(last)
        tracker = zmq.MessageTracker(tracked)
        with self._send_lock:
            if not self._is_closed:
                self._outgoing.send_multipart([*frames, tracked])
        del tracked  # the tracker waits for every holder of the frame
        tracker.wait()

    def next_message(self, timeout_s: float | None = None) -> Any | None:
        """Return the next message, or None if the run was not reached within `timeout_s`.

        Once it has been reached, this keeps waiting, because the coordinator may only be slow or
        offline. A run that is gone produces an urgent `Stop`.
        """
        while (message := self.inbox.get(timeout_s)) is None and self._dialer.locator.has_met:
            if self._is_closed or self.disconnect_reason:
                break
        return message

    def note_progress(self) -> None:
        """Show that a long computation is not stuck."""
        if self.computing_since_s is not None:
            self.computing_since_s = time.monotonic()

    def share_value(self, own: SharedValue) -> str:
        """Wait for the value that all agents agree on. Any thread may call this."""
        while own.key not in self._shared_values:
            if self.stop_reason:
                raise TrainingError(self.stop_reason)
            self.send(own)
            with self._has_shared_value:
                self._has_shared_value.wait_for(
                    lambda: own.key in self._shared_values or bool(self.stop_reason), REPEAT_S
                )
        if own.collected_in is not None:  # a script may collect values in every step
            return self._shared_values.pop(own.key)
        return self._shared_values[own.key]

    def send_until_stopped(self, message: WireMessage) -> None:
        """Repeat a message until this agent is told to leave at once, or gives up."""
        while not (self.stop_reason or self.inbox.has_message(Stop)):
            self.send(message)
            with self._has_shared_value:
                self._has_shared_value.wait_for(lambda: bool(self.stop_reason), REPEAT_S)

    def close(self) -> None:
        """Send what is queued, then disconnect."""
        with self._send_lock:
            if self._is_closed:
                return
            self._is_closed = True
            self._outgoing.send(CLOSE_FRAME)
        self._thread.join()  # ZeroMQ may abort the process if a socket is closed while in use
        clear_mark()
        self._context.destroy(linger=0)

    def _run(self) -> None:
        dialer = self._dialer
        outgoing = self._context.socket(zmq.PULL)
        outgoing.connect("inproc://outgoing")
        poller = zmq.Poller()
        next_heartbeat_s = 0.0
        for source in (dialer.socket, outgoing, dialer.monitor):
            poller.register(source, zmq.POLLIN)
        while True:
            timeout_s = min(TICK_S, next_heartbeat_s - time.monotonic())
            ready = dict(poller.poll(max(1, int(1000 * timeout_s))))
            if dialer.socket in ready:
                self.last_received_s = time.monotonic()
                self._receive(dialer.socket.recv_multipart())
            if dialer.monitor in ready or time.monotonic() >= dialer.next_check_s:
                for event in dialer.update():
                    self._on_handshake(event)
            if outgoing in ready:
                self._held.append(outgoing.recv_multipart(copy=False))  # a copy is not tracked
                if self._held[-1][0].bytes == CLOSE_FRAME:
                    self._held.pop()
                    break
                if self._held[-1][0].bytes == LISTS_FRAME:
                    self._put_group(self._groups.receive_lists(self._held.pop()[1].bytes))
            if dialer.is_connected or self.disconnect_reason:
                self._send_held()
            if time.monotonic() >= next_heartbeat_s:
                next_heartbeat_s = time.monotonic() + HEARTBEAT_S
                self._send_heartbeat()
                self.inbox.notify()  # On Windows, Ctrl-C does not interrupt a waiting thread.
        self._send_held()
        dialer.close(delivers=dialer.is_connected or not self.disconnect_reason)

    def _send_held(self) -> None:
        while self._held:
            frames = self._held.popleft()
            if self._dialer.is_connected or not self.disconnect_reason:
                self._dialer.send(frames)

    def _send_heartbeat(self) -> None:
        if not self._dialer.is_connected:
            mark_alive()  # An agent that waits for its run does not hang.
            return
        since_s = self.computing_since_s
        beat = Heartbeat(
            computing_s=0.0 if since_s is None else time.monotonic() - since_s,
            memory_bytes=self.memory_bytes(),
            num_connections=self.num_connections,
            round_trip_s=self.round_trip_s,
            **self.heartbeat_fields(),
        )
        self._dialer.send(encode(beat))

    def _on_handshake(self, result: Handshake) -> None:
        if result is Handshake.ACCEPTED:
            self._send_heartbeat()  # The coordinator has to learn of a gap before anything else.
        elif result is Handshake.RUN_GONE:
            self._give_up(self._dialer.locator.why_gone)
        elif result is Handshake.KEY_REFUSED:
            self._give_up("The coordinator refused this agent's key. Use the run's join.key file.")
        elif result is Handshake.WRONG_LISTENER and not self._dialer.locator.has_met:
            self._give_up(
                f"Another run or another program is listening on {self.endpoint}. Check the "
                f"address, and copy the run's join.key again. {doctor_advice(self.endpoint)}"
            )

    def _receive(self, frames: list[bytes]) -> None:
        try:
            message = decode_from_coordinator(frames)
        except BadMessage as error:
            self._give_up(str(error))
            return
        if isinstance(message, Membership):
            self._put_group(self._groups.receive(message))
        elif isinstance(message, SharedValue):
            # This bypasses the inbox, because the worker may wait for the thread that needs it.
            with self._has_shared_value:
                self._shared_values[message.key] = message.value
                self._has_shared_value.notify_all()
        elif isinstance(message, Heartbeat):
            mark_alive()
        elif isinstance(message, Dismissal):
            self.dismissed.set()
        else:
            self._put(message)

    def _put_group(self, group: Membership | None) -> None:
        if group is not None:
            self._put(group)

    def _give_up(self, reason: str) -> None:
        self.disconnect_reason = reason
        self._put(Stop(reason=reason, at_once=True))

    def _put(self, message: Any) -> None:
        if isinstance(message, Stop) and message.at_once:
            with self._has_shared_value:
                self.should_rejoin |= message.should_rejoin
                self.stop_reason = message.reason
                self.mismatch = message.reason if message.is_mismatch else self.mismatch
                self._has_shared_value.notify_all()
        if not self.intercept(message):
            self.inbox.put(message)


def make_identity(name: str) -> str:
    """Return the identity by which this process is recognised when it reconnects."""
    own_part = f"#{_PROCESS_TOKEN}" if _INHERITED_IDENTITY else ""
    return f"{name}:{identity_environment()[IDENTITY_VARIABLE]}{own_part}"


def identity_environment() -> dict[str, str]:
    """Return the variables with which another process finds the run, and is admitted to it."""
    identity = _INHERITED_IDENTITY or f"{os.getpid()}:{_PROCESS_TOKEN}"
    return {IDENTITY_VARIABLE: identity, **addresses_environment()}


def name_of_agent(identity: bytes) -> str:
    """Extract the name from the identity of an agent or the parameter server.

    >>> name_of_agent(make_identity("ann").encode()), name_of_agent(b"hub:7")
    ('ann', 'hub')
    """
    return re.sub(r":\d+(:[0-9a-f#]+)?$", "", identity.decode(errors="replace"))


def check_join_key(
    endpoint: str, key: JoinKey, name: str, timeout_s: float, may_rename: bool = False
) -> str:
    """Raise `JoinError` if the run does not accept a key. This runs before torch is loaded.

    The coordinator replies to an unknown agent's heartbeat with `WhoAreYou` or a refusal.

    Returns:
        The name. With `may_rename`, that is the one which the run gives to this machine.
    """
    locator = Locator.of(endpoint, key)
    if not locator.has_met:
        address_towards(endpoint)  # This reports an unknown host immediately.
    _await_reply(endpoint, key, name, timeout_s)
    request = NameRequest(host_name=name, machine_id=machine_id()).encode() if may_rename else None
    response = probe(locator.endpoint, key, CONNECT_TIMEOUT_S, request or PROBE_REQUEST)
    if not isinstance(response, ProbeResponse):
        return name
    locator.learn(response)
    # The other channels of another release would not respond at all.
    if refusal := version_refusal(coterie.__version__, printable(response.version)[:40]):
        raise JoinError(f"Cannot join the run at {endpoint}: {refusal}")
    if response.name not in ("", name):
        name = to_agent_name(response.name)
        _await_reply(endpoint, key, name, timeout_s)  # A temporary key admits it by its name.
    return name


def _await_reply(endpoint: str, key: JoinKey, name: str, timeout_s: float) -> None:
    client = ControlClient(endpoint, key, make_identity(name))
    try:
        reply = client.next_message(timeout_s)
    finally:
        client.close()
    if isinstance(reply, Stop):
        raise JoinError(f"Cannot join the run at {endpoint}: {reply.reason}")
    if reply is None:
        raise JoinError(
            f"No coordinator that knows this key responded at {endpoint} within {timeout_s:.0f} "
            f"s. {unreachable_advice(endpoint)}"
        )


class ControlServer:
    """The coordinator's end of the control channel, open to those that `admission` admits."""

    def __init__(
        self, listen: str, keys: CoordinatorKeys, admission: Admission | None = None
    ) -> None:
        own_key = keys.join_key.agent_public
        self._admission = admission or Admission(frozenset({own_key}), own_key=own_key)
        self._port = RunPort(listen, CONTROL, keys.server_secret, self._admission.is_known)
        self._socket = self._port.socket
        self.port_forwarder = self._port.forwarder
        self.endpoint = self.port_forwarder.endpoint  # host:port
        self.has_workspace = False  # see `ProbeResponse`
        self._names = AgentNames()
        self._paired_keys: dict[bytes, bytes] = {}  # by identity

    def wait(self, timeout_s: float, wakeup: socket.socket) -> None:
        """Wait for a message, for a byte on `wakeup`, or for the timeout."""
        poller = zmq.Poller()
        poller.register(self._socket, zmq.POLLIN)
        poller.register(wakeup, zmq.POLLIN)
        poller.poll(int(1000 * timeout_s))

    def receive(self) -> tuple[bytes, Any] | None:
        """Return the next sender and its message or `BadMessage`, or None if none waits."""
        while True:
            if (received := self._port.receive()) is None:
                return self._find_revoked()
            identity, *frames = (frame.bytes for frame in received)
            key = sender_key(received[-1])
            if response := self._respond_before_joining(frames[0], key):
                self._socket.send_multipart([identity, *response])
                continue
            refusal = self._admission.refusal(identity.partition(b"#")[0], key, time.monotonic())
            if not refusal:
                break
            self.refuse(identity, refusal)
        if self._admission.is_paired(key):
            self._paired_keys[identity] = key
        try:
            message = decode_from_agent(frames)
        except BadMessage as error:
            return identity, BadMessage(incompatibility(frames[0]) or str(error))
        hello = message.hello if isinstance(message, Reconnected) else message
        if isinstance(hello, Hello):
            refusal = incompatibility(frames[0]) or self._admission.name_refusal(hello.name, key)
            if not refusal:
                self._names.record(hello.name, hello.machine_id)
        return identity, BadMessage(refusal) if refusal else message

    def _find_revoked(self) -> tuple[bytes, BadMessage] | None:
        """Have the coordinator evict an agent whose pairing has ended, even if it is silent."""
        for identity, key in self._paired_keys.items():
            if not self._admission.is_known(key):
                del self._paired_keys[identity]
                self.refuse(identity, REVOKED)
                return identity, BadMessage(REVOKED)
        return None

    def _respond_before_joining(self, request: bytes, key: bytes) -> list[bytes]:
        """Return the response to a request that the coordinator does not see, or no frames."""
        if request != PROBE_REQUEST and not request.startswith(NAME_REQUEST_START):
            return []
        version = coterie.__version__
        if refusal := self._admission.expiry(key, time.monotonic()):
            return [ProbeResponse(version=version, refusal=refusal).encode()]
        name = ""
        with suppress(ValidationError):  # A probe asks for no name.
            asked = NameRequest.model_validate_json(request)
            name = self._names.choose(asked.host_name, asked.machine_id)
        response = ProbeResponse(
            version=version,
            endpoints=self._port.endpoints(),
            machine_id=machine_id(),
            has_workspace=self.has_workspace,
            name=name,
        )
        return [response.encode()]

    def send(self, identity: bytes, message: WireMessage) -> None:
        """Send a message to an agent, or discard it if the agent is gone."""
        self._socket.send_multipart([identity, *encode(message)])

    def refuse(self, identity: bytes, reason: str) -> None:
        """Tell an agent to leave, in a form that every version understands."""
        self._socket.send_multipart([identity, *encode_refusal(reason)])

    def close(self) -> None:
        """Send what is queued, then close the port."""
        self._port.close()
