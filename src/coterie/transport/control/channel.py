"""The control channel between agents and the coordinator: ZeroMQ on one port, secured by CURVE.

Agents connect, and reconnect automatically. Each agent has a thread that sends heartbeats while the
main thread computes. That thread also fills an inbox, whose urgent messages interrupt collective
operations.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.errors import JoinError, TrainingError
from coterie.machine.addresses import borrowed_socket, doctor_advice
from coterie.runs.folder.liveness import clear_mark, mark_alive
from coterie.transport.control import tcp
from coterie.transport.control.admission import Admission
from coterie.transport.control.encoding import (
    MAX_FRAME_BYTES,
    BadMessage,
    decode_from_agent,
    decode_from_coordinator,
    encode,
    encode_refusal,
    incompatibility,
)
from coterie.transport.control.handshake import Handshake, HandshakeMonitor
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.messages import (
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
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder, open_listen_socket
from coterie.transport.control.probe import PROBE_REQUEST, encode_response
from coterie.transport.control.shutdown import terminate

# ZeroMQ pings idle connections and reconnects if no reply comes. TCP alone would wait for minutes.
PING_INTERVAL_MS, PING_TIMEOUT_MS, CONNECT_TIMEOUT_MS, RECONNECT_MS = 2000, 8000, 1000, 200
LINGER_MS = 1000  # to send queued messages after closing
ENCRYPTION_BYTES = 1 << 10  # the most that encryption adds to a frame
MAX_QUEUED_MESSAGES = 64  # An agent has to wait while this many of its messages are unread.
CLOSE_FRAME = b""  # no message has an empty frame
REPEAT_S = 1.0  # between requests for a shared value
COORDINATOR_TIMEOUT_S = 120.0  # An agent gives up after this long without a message.
CONNECT_TIMEOUT_S = 15.0  # After this long without a connection, nothing is listening.

_PROCESS_TOKEN = secrets.token_hex(8)  # identifies this process when it reconnects
# An agent's ranks and its relaunched process stay admitted after a temporary key has expired.
IDENTITY_VARIABLE = "COTERIE_AGENT_IDENTITY"
_INHERITED_IDENTITY = os.environ.pop(IDENTITY_VARIABLE, "")

MAX_UNSENT_BYTES = 1 << 14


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
        self._endpoint = endpoint
        self._context = _unbounded_context()
        self._outgoing = self._context.socket(zmq.PUSH)
        self._outgoing.bind("inproc://outgoing")
        self._send_lock = threading.Lock()  # ZeroMQ sockets are not thread-safe
        self._shared_values: dict[str, str] = {}
        self._has_shared_value = threading.Condition()
        self.stop_reason = ""  # why this agent has to leave at once
        self.should_rejoin = False  # whether it then has to join again
        self._is_closed = False
        self._newest_membership = (0, False)  # its version, and whether it was urgent
        self._was_accepted = False  # true after the first handshake, which proves the key
        self._is_connected = False
        self._thread = threading.Thread(target=self._run, args=(key, identity), daemon=True)
        self._thread.start()

    @property
    def is_connected(self) -> bool:
        """Whether the coordinator replies to pings, even if it is too busy to send."""
        return self._is_connected and not self._is_closed

    def send(self, message: WireMessage) -> None:
        """Queue a message from any thread without blocking. After `close`, it is discarded."""
        frames = encode(message)
        with self._send_lock:
            if not self._is_closed:
                self._outgoing.send_multipart(frames)

    def send_and_wait(self, message: WireMessage) -> None:
        """Send a message, and wait until it has left the unbounded queue."""
        *frames, last = encode(message)
        tracked = zmq.Frame(last, track=True, copy=False)
        tracker = zmq.MessageTracker(tracked)
        with self._send_lock:
            if not self._is_closed:
                self._outgoing.send_multipart([*frames, tracked])
        del tracked  # the tracker waits for every holder of the frame
        tracker.wait()

    def next_message(self, timeout_s: float | None = None) -> Any | None:
        """Return the next message, or None if still disconnected after `timeout_s`.

        While connected, this keeps waiting, because the coordinator may only be slow. A long
        silence produces an urgent `Stop`.
        """
        while (message := self.inbox.get(timeout_s)) is None and self._is_connected:
            continue
        return message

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

    def _run(self, key: JoinKey, identity: str) -> None:
        dealer = self._make_socket(key, identity)
        handshakes = HandshakeMonitor(dealer, on_connection=limit_unsent_bytes)
        tcp.connect(dealer, self._endpoint)
        outgoing = self._context.socket(zmq.PULL)
        outgoing.connect("inproc://outgoing")
        poller = zmq.Poller()
        for source in (dealer, outgoing, handshakes.socket):
            poller.register(source, zmq.POLLIN)
        next_heartbeat_s = self.last_received_s = time.monotonic()
        while True:
            ready = dict(poller.poll(max(1, int(1000 * (next_heartbeat_s - time.monotonic())))))
            if handshakes.socket in ready:
                self._on_handshake(handshakes.read())
            if outgoing in ready:
                frames = outgoing.recv_multipart(copy=False)  # a copy would not be tracked
                if frames[0].bytes == CLOSE_FRAME:
                    break
                _send_if_connected(dealer, frames)
                frames.clear()
            if dealer in ready:
                self.last_received_s = time.monotonic()
                self._receive(dealer.recv_multipart())
            if time.monotonic() >= next_heartbeat_s:
                next_heartbeat_s = time.monotonic() + HEARTBEAT_S
                beat = Heartbeat(computing_s=self._computing_s(), memory_bytes=self.memory_bytes())
                _send_if_connected(dealer, encode(beat))
                self._check_silence()
                self.inbox.notify()  # On Windows, Ctrl-C does not interrupt a waiting thread.
        was_refused = bool(self.disconnect_reason) and not self._was_accepted
        dealer.close(linger=0 if was_refused else LINGER_MS)

    def _make_socket(self, key: JoinKey, identity: str) -> zmq.Socket[bytes]:
        dealer = self._context.socket(zmq.DEALER)
        dealer.identity = identity.encode()
        dealer.curve_serverkey = key.server_public
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        dealer.heartbeat_ivl, dealer.heartbeat_timeout = PING_INTERVAL_MS, PING_TIMEOUT_MS
        dealer.maxmsgsize = MAX_FRAME_BYTES + ENCRYPTION_BYTES
        dealer.connect_timeout, dealer.reconnect_ivl = CONNECT_TIMEOUT_MS, RECONNECT_MS
        return dealer

    def _computing_s(self) -> float:
        since_s = self.computing_since_s
        return 0.0 if since_s is None else time.monotonic() - since_s

    def _on_handshake(self, result: Handshake) -> None:
        if result is Handshake.ACCEPTED:
            self._was_accepted = self._is_connected = True
        elif result is Handshake.DISCONNECTED:
            self._is_connected = False
        elif result is Handshake.KEY_REFUSED:
            self._give_up("The coordinator refused this agent's key. Use the run's join.key file.")
        elif result is Handshake.WRONG_LISTENER and not self._was_accepted:
            self._give_up(
                f"Another run or another program is listening on {self._endpoint}. Check the "
                f"address, and copy the run's join.key again. {doctor_advice(self._endpoint)}"
            )

    def _receive(self, frames: list[bytes]) -> None:
        try:
            message = decode_from_coordinator(frames)
        except BadMessage as error:
            self._give_up(str(error))
            return
        if isinstance(message, Membership):
            newest = (message.version, message.at_once)
            if newest <= self._newest_membership:
                return  # the coordinator repeats it in case a broken connection lost it
            self._newest_membership = newest
        # This bypasses the inbox, because the worker may be waiting for the thread that needs it.
        if isinstance(message, SharedValue):
            with self._has_shared_value:
                self._shared_values[message.key] = message.value
                self._has_shared_value.notify_all()
        elif isinstance(message, Heartbeat):
            mark_alive()
        elif isinstance(message, Dismissal):
            self.dismissed.set()
        else:
            self._put(message)

    def _check_silence(self) -> None:
        if time.monotonic() - self.last_received_s > COORDINATOR_TIMEOUT_S:
            self.last_received_s = time.monotonic()
            self._give_up(
                f"There was no message from the coordinator at {self._endpoint} for "
                f"{COORDINATOR_TIMEOUT_S:.0f} s. {doctor_advice(self._endpoint)}"
            )

    def _give_up(self, reason: str) -> None:
        self.disconnect_reason = reason
        self._put(Stop(reason=reason, at_once=True))

    def _put(self, message: Any) -> None:
        if isinstance(message, Stop) and message.at_once:
            with self._has_shared_value:
                self.should_rejoin |= message.should_rejoin
                self.stop_reason = message.reason
                self._has_shared_value.notify_all()
        if not self.intercept(message):
            self.inbox.put(message)


def make_identity(name: str) -> str:
    """Return the identity by which this process is recognised when it reconnects."""
    own_part = f"#{_PROCESS_TOKEN}" if _INHERITED_IDENTITY else ""
    return f"{name}:{identity_environment()[IDENTITY_VARIABLE]}{own_part}"


def identity_environment() -> dict[str, str]:
    """Return the variable with which another process is admitted like this one."""
    return {IDENTITY_VARIABLE: _INHERITED_IDENTITY or f"{os.getpid()}:{_PROCESS_TOKEN}"}


def name_of_agent(identity: bytes) -> str:
    """Extract the name from the identity of an agent or the parameter server.

    >>> name_of_agent(make_identity("ann").encode()), name_of_agent(b"hub:7")
    ('ann', 'hub')
    """
    return re.sub(r":\d+(:[0-9a-f#]+)?$", "", identity.decode(errors="replace"))


def check_join_key(endpoint: str, key: JoinKey, name: str, timeout_s: float) -> None:
    """Raise `JoinError` if the run does not accept a key. This runs before torch is loaded.

    The coordinator replies to an unknown agent's heartbeat with `WhoAreYou` or a refusal.
    """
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
            f"s. {doctor_advice(endpoint)}"
        )


class ControlServer:
    """The coordinator's end of the control channel, open to those that `admission` admits."""

    def __init__(
        self, listen: str, keys: CoordinatorKeys, admission: Admission | None = None
    ) -> None:
        listen_socket = open_listen_socket(listen)
        self._context = _unbounded_context()
        own_key = keys.join_key.agent_public
        self._admission = admission or Admission(frozenset({own_key}), own_key=own_key)
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", self._admission)
        self._socket = router = self._context.socket(zmq.ROUTER)
        router.curve_server, router.curve_secretkey = True, keys.server_secret
        router.router_handover = True
        router.linger = LINGER_MS
        router.maxmsgsize = MAX_FRAME_BYTES + ENCRYPTION_BYTES
        router.rcvhwm = MAX_QUEUED_MESSAGES
        router.heartbeat_ivl, router.heartbeat_timeout = PING_INTERVAL_MS, PING_TIMEOUT_MS
        control_port = router.bind_to_random_port(f"tcp://{LOOPBACK}")
        self.port_forwarder = PortForwarder(listen_socket, control_port)
        self.endpoint = self.port_forwarder.endpoint  # host:port

    def wait(self, timeout_s: float, wakeup: socket.socket) -> None:
        """Wait for a message, for a byte on `wakeup`, or for the timeout."""
        poller = zmq.Poller()
        poller.register(self._socket, zmq.POLLIN)
        poller.register(wakeup, zmq.POLLIN)
        poller.poll(int(1000 * timeout_s))

    def receive(self) -> tuple[bytes, Any] | None:
        """Return the next sender and its message or `BadMessage`, or None if none waits."""
        while True:
            try:
                first, *rest = self._socket.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return None
            identity, frames = first.bytes, [frame.bytes for frame in rest]
            key = str(rest[-1].get("User-Id")).encode() if rest else b""
            if frames == [PROBE_REQUEST]:
                response = encode_response(self._admission.expiry(key, time.monotonic()))
                self._socket.send_multipart([identity, response])
                continue
            refusal = self._admission.refusal(identity.partition(b"#")[0], key, time.monotonic())
            if not refusal:
                break
            self.refuse(identity, refusal)
        try:
            message = decode_from_agent(frames)
        except BadMessage as error:
            return identity, BadMessage(incompatibility(frames[0]) or str(error))
        hello = message.hello if isinstance(message, Reconnected) else message
        if isinstance(hello, Hello):
            refusal = incompatibility(frames[0]) or self._admission.name_refusal(hello.name, key)
        return identity, BadMessage(refusal) if refusal else message

    def send(self, identity: bytes, message: WireMessage) -> None:
        """Send a message to an agent, or discard it if the agent is gone."""
        self._socket.send_multipart([identity, *encode(message)])

    def refuse(self, identity: bytes, reason: str) -> None:
        """Tell an agent to leave, in a form that every version understands."""
        self._socket.send_multipart([identity, *encode_refusal(reason)])

    def close(self) -> None:
        """Send what is queued, then close the port."""
        self._socket.close(linger=LINGER_MS)
        self._authenticator.stop()
        terminate(self._context)
        self.port_forwarder.close()


def _send_if_connected(dealer: zmq.Socket[bytes], frames: list[bytes] | list[zmq.Frame]) -> None:
    # After a refusal ZeroMQ does not reconnect, so a blocking send would never return.
    with suppress(zmq.Again):
        dealer.send_multipart(frames, zmq.NOBLOCK)


def _unbounded_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create a context with unlimited queues. By default, they hold 1000 messages."""
    context = zmq.Context()
    context.setsockopt(zmq.SNDHWM, 0)
    return context


def limit_unsent_bytes(descriptor: int) -> None:
    """Keep the kernel from queueing megabytes of a file ahead of later messages.

    Unlike a small send buffer, this does not limit the bytes in flight, so it costs no throughput.
    """
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", None)) is None:
        return
    with suppress(OSError), borrowed_socket(descriptor) as connection:  # it may be closed by now
        connection.setsockopt(socket.IPPROTO_TCP, option, MAX_UNSENT_BYTES)
