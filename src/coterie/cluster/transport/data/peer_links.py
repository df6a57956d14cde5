"""A process's links to its peers, which are identified by key and outlive groups.

One thread serves all links. ZeroMQ's own thread encrypts and pings, so neither waits for the
interpreter lock. Any thread may call the methods here, and none of them waits for the network
unless it says so. Callbacks of futures may run in the links' thread, and must not block.
"""

from __future__ import annotations

import heapq
import math
import os
import selectors
import socket
import struct
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.silence import MIN_SILENCE_S
from coterie.cluster.transport.data import peer_link
from coterie.cluster.transport.data.peer_contacts import Contact
from coterie.cluster.transport.data.peer_link import REQUESTS, RESPONSES, Link, Switchboard
from coterie.cluster.transport.data.peer_socket import (
    MAX_CHUNK_BYTES,
    Connection,
    PeerSocket,
    sender_of,
)
from coterie.cluster.transport.data.peer_streams import Completions, Conversation, PeerLost, Target
from coterie.cluster.transport.link_probe import LinkEstimate, probe_link
from coterie.machine.doubling_delay import DoublingDelay
from coterie.machine.limits.file_limit import allow_many_connections
from coterie.machine.network.addresses import dialable_host, is_wildcard, resolve

TICK_S = 0.2
MAX_BATCH = 32  # messages that are handled before other threads get the lock
# ZeroMQ's signal that a queue has room can get lost in another call, so full queues are retried.
MIN_RETRY_S, MAX_RETRY_S = 0.001, 0.05
# Of an accepted connection that has ended, ZeroMQ tells only the descriptor, which another one may
# have by now. Sending to the right one fails soon afterwards.
PROBE_DELAYS_S = (0.001, 0.01, 0.1, 1.0)
FAREWELL_S = 5.0  # without progress, after which `flush` gives up
FORGET_S = 60.0  # A peer that is replaced may be a newcomer whose link is just being measured.
ECHO, POST = 0, 1  # the first byte of a request
ALIGNMENT_BYTES = 16

T = TypeVar("T")
Buffer = bytes | bytearray | memoryview


class PeerLinks:
    """Listens on `address`, and keeps a connection to each peer that has been introduced.

    Two peers connect once each has been given the other's `contact`. A wait for a peer ends when
    its machine has been silent for `silence_floor_s` and a few round trips. A contact with a
    wildcard host belongs to the machine `coordinator_host`.

    >>> ann, bob = PeerLinks("127.0.0.1"), PeerLinks("127.0.0.1")
    >>> bob.on_post = lambda key, buffers: print([bytes(each) for each in buffers])
    >>> bob.introduce([ann.contact])
    >>> _ = ann.post(bob.contact, [b"two", b"parts"]).result()
    [b'two', b'parts']
    >>> ann.close(), bob.close()
    (None, None)
    """

    def __init__(
        self,
        address: str,
        encrypts: bool = True,
        coordinator_host: str = "",
        silence_floor_s: float = MIN_SILENCE_S,
    ) -> None:
        allow_many_connections()
        self.on_post: Callable[[str, list[memoryview]], object] = lambda key, buffers: None
        self._links: dict[bytes, Link] = {}
        self._coordinator_ip = _first_ip(dialable_host(coordinator_host))
        unresponsive_s = max(Channel.unresponsive_s, silence_floor_s)
        channel = Channel(
            "", MAX_CHUNK_BYTES, silence_s=silence_floor_s, unresponsive_s=unresponsive_s
        )
        self._socket = PeerSocket(address, encrypts, channel, self._links.__contains__)
        self._board = Switchboard(self._socket, self._serve_requests)
        self._lock, self._pid = threading.Lock(), os.getpid()
        self._is_closed = False
        self._wakeup, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        self._ticked_s = -math.inf
        self._retry_delay = DoublingDelay(MIN_RETRY_S, MAX_RETRY_S)
        self._probes: list[tuple[float, int]] = []  # a heap of times, each with a descriptor
        self.thread = threading.Thread(target=self._run, name="peer links", daemon=True)
        self.thread.start()

    @property
    def contact(self) -> str:
        """What peers need to connect, as host:port#key."""
        return self._socket.contact.text()

    @property
    def moved_bytes(self) -> int:
        """The payload that has been sent and received."""
        return self._board.moved_bytes

    def introduce(self, contacts: Iterable[str], replaces: bool = False) -> None:
        """Admit and dial these peers, or follow them to their new addresses.

        With `replaces`, other peers are soon forgotten, unless a connection to them remains.
        """
        parsed = [Contact.parse(each) for each in contacts]

        def change() -> None:
            for link in self._links.values() if replaces else ():
                link.wanted_until_s = min(link.wanted_until_s, time.monotonic() + FORGET_S)
            for contact in parsed:
                if contact.key != self._socket.contact.key:
                    link = self._link(contact)
                    link.wanted_until_s = math.inf
                    link.update(contact, self._ip_of(contact))
                    link.tick(0.0)

        self._call(change)

    def move(self, address: str, coordinator_host: str = "") -> None:
        """Listen on this machine's new address, and follow the coordinator's machine to its own."""
        coordinator_ip = _first_ip(dialable_host(coordinator_host))

        def change() -> None:
            self._coordinator_ip = coordinator_ip
            if has_moved := address != self._socket.contact.host:
                self._socket.listen(address)
            for link in self._links.values():
                link.update(link.contact, self._ip_of(link.contact))
                if has_moved:
                    link.replace_connection()

        self._call(change)

    def is_connected(self, contact: str) -> bool:
        """Return whether the link to a peer has a connection."""
        link = self._links.get(Contact.parse(contact).key)
        return link is not None and link.connection is not None

    def round_trip_s(self, contact: str) -> float | None:
        """Return the shortest round trip of the connection to a peer, if it is known."""
        link = self._links.get(Contact.parse(contact).key)
        return link.round_trip_s if link and math.isfinite(link.round_trip_s) else None

    def transfers(self, contact: str = "") -> tuple[int, float]:
        """Return the bytes and seconds of large messages from a peer, or from all machines."""
        link = self._links.get(Contact.parse(contact).key) if contact else None
        meter = link.meter if link else peer_link.Meter() if contact else self._board.meter
        return meter.num_bytes, meter.seconds

    def measure(self, contact: str) -> LinkEstimate:
        """Measure the link to a peer and wait for the result, or raise PeerLost."""
        return probe_link(partial(self.echo, contact))

    def echo(self, contact: str, num_bytes: int) -> Future[memoryview]:
        """Send this many bytes, which the peer's links return."""
        return self._request(contact, bytes([ECHO]) + bytes(num_bytes))

    def post(self, contact: str, buffers: Sequence[Buffer]) -> Future[memoryview]:
        """Send buffers to a peer's `on_post`, in order. The future completes after that call."""
        views = [memoryview(each) for each in buffers]
        sizes = struct.pack(f"<{2 + len(views)}Q", POST, len(views), *(v.nbytes for v in views))
        padded = (
            (part, bytes(-part.nbytes % ALIGNMENT_BYTES)) for part in (memoryview(sizes), *views)
        )
        return self._request(contact, b"".join(each for pair in padded for each in pair))

    def open(self, contact: str, number: int, peer: str, window_bytes: int) -> Talk:
        """Open the conversation of a channel with a peer; see `PeerChannel`."""

        def change() -> Talk:
            link = self._link(Contact.parse(contact))
            return Talk(self, link, link.open(number, peer, window_bytes))

        return self.locked(change)

    def flush(self, contacts: Iterable[str]) -> None:
        """Wait until these peers have what was sent to them, unless nothing moves any more."""
        echoes = [self._request(each, bytes([ECHO]), waits=False) for each in contacts]
        before_bytes = -1
        while self.moved_bytes != before_bytes and threading.current_thread() is not self.thread:
            before_bytes = self.moved_bytes
            if not wait(echoes, FAREWELL_S).not_done:
                return

    def close(self, delivers: bool = True) -> None:
        """Disconnect, by default once the peers have what was sent to them."""
        if os.getpid() != self._pid:  # A forked process shares the sockets with its parent.
            return
        if delivers:
            self.flush([link.contact.text() for link in list(self._links.values())])
        self._call(self._disconnect)
        if threading.current_thread() is not self.thread:
            self.thread.join()

    def locked(self, change: Callable[[], T]) -> T:
        """Change the links under their lock, or raise PeerLost if they are closed."""
        completions: Completions = []
        try:
            with self._lock:
                if self._is_closed:
                    raise PeerLost("this side has disconnected")
                try:
                    return change()
                finally:
                    completions = self._take_completions()
                    board = self._board
                    # A call of ZeroMQ may have consumed the signal for which the thread waits.
                    if board.blocked or board.broken or self._socket.has_message():
                        self._wake()
        finally:
            _complete(completions)

    def _call(self, change: Callable[[], None]) -> None:
        """Make a rare change, which the thread has to look at."""
        with suppress(PeerLost):
            self.locked(change)
            self._wake()

    def _wake(self) -> None:
        with suppress(OSError):  # The thread has other bytes to read, or has ended.
            self._waker.send(b"\0")

    def _disconnect(self) -> None:
        for link in self._links.values():
            link.close_all()
        self._is_closed = True

    def _take_completions(self) -> Completions:
        completions = self._board.completions.copy()
        self._board.completions.clear()
        return completions

    def _link(self, contact: Contact) -> Link:
        if contact.key not in self._links:
            self._links[contact.key] = Link(self._board, contact, self._ip_of(contact))
            self._wake()
        return self._links[contact.key]

    def _ip_of(self, contact: Contact) -> str:
        if is_wildcard(contact.host):
            return self._coordinator_ip
        # The zone of a link-local IPv6 address names an interface of the machine that uses it.
        host, separator, _ = contact.host.partition("%")
        own_zone = self._socket.contact.host.partition("%")[2]
        return f"{host}%{own_zone}" if separator and own_zone else _first_ip(host)

    def _request(self, contact: str, data: bytes, waits: bool = True) -> Future[memoryview]:
        response = Future[memoryview]()

        def change() -> None:
            if not (waits or self.is_connected(contact)):
                raise PeerLost("there is no connection")
            link = self._link(Contact.parse(contact))
            link.take(link.standing, RESPONSES, lambda stream: stream.add_receive(None, response))
            link.standing.stream(REQUESTS).add_send(memoryview(data), Future())
            link.start_sending(link.standing, REQUESTS)

        try:
            self.locked(change)
        except PeerLost as error:
            response.set_exception(error.with_traceback(None))  # It would keep callers' tensors.
        return response

    def _serve_requests(self, link: Link, standing: Conversation) -> None:
        talk = Talk(self, link, standing)
        key = link.contact.key.hex()

        def respond(request: memoryview) -> None:
            try:
                if request[0] == POST:
                    self.on_post(key, _unpack(request))
            finally:
                talk.send(request[1:] if request[0] == ECHO else request[:0], RESPONSES)

        self._board.completions.append(
            lambda: listen(lambda: talk.receive(None, REQUESTS), respond)
        )

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector, self._wakeup, self._waker:
            for descriptor in (*self._socket.descriptors, self._wakeup.fileno()):
                selector.register(descriptor, selectors.EVENT_READ)
            timeout_s = 0.0
            router = self._socket.descriptors[0]
            try:
                while not self._is_closed:
                    ready = [key.fd for key, _ in selector.select(timeout_s)]
                    if self._wakeup.fileno() in ready:
                        self._wakeup.recv(1 << 12)
                    with self._lock:
                        timeout_s = self._work(has_news=any(fd != router for fd in ready))
                        completions = self._take_completions()
                    _complete(completions)
            finally:  # After an error here, waits have to fail instead of hanging.
                with self._lock:
                    self._disconnect()
                    self._socket.close()
                _complete(self._take_completions())

    def _work(self, has_news: bool) -> float:
        """Do what is due, and return how long the thread may sleep."""
        board = self._board
        now_s = time.monotonic()
        if has_news or now_s >= self._ticked_s + TICK_S:
            self._handle_news(now_s)
        if self._probes and now_s >= self._probes[0][0]:
            self._probe(now_s)
        has_sent = sum(link.flush() for link in list(board.blocked))
        if has_sent:
            self._retry_delay.reset()
        else:
            self._retry_delay.double()
        num_broken = len(board.broken)
        for _ in range(MAX_BATCH):
            if not self._socket.has_message():
                break
            self._dispatch(*self._socket.receive())
        else:
            return 0.0
        if board.broken:
            for link, connection in board.broken[:num_broken]:
                link.lose(connection)
            del board.broken[:num_broken]
            return 0.0
        due_s = min(self._ticked_s + TICK_S, self._probes[0][0] if self._probes else math.inf)
        retry_s = self._retry_delay.seconds if board.blocked else math.inf
        return max(0.0, min(due_s - now_s, retry_s))

    def _probe(self, now_s: float) -> None:
        suspects: set[int | None] = {None}
        while self._probes and self._probes[0][0] <= now_s:
            suspects.add(heapq.heappop(self._probes)[1])
        for link in self._links.values():
            connection = link.connection
            if connection is not None and not connection.url and connection.descriptor in suspects:
                link.ping()

    def _handle_news(self, now_s: float) -> None:
        self._socket.admit()
        for is_open, url, descriptor in self._socket.events():
            dialed = [pair for pair in self._board.routes.values() if pair[1].url == url]
            for pair in dialed:
                pair[1].is_answered = is_open
                if not is_open:
                    self._board.broken.append(pair)
            if not (is_open or dialed):
                for delay_s in PROBE_DELAYS_S:
                    heapq.heappush(self._probes, (now_s + delay_s, descriptor))
        if now_s >= self._ticked_s + TICK_S:
            # The time for which this process was suspended or busy does not count against a peer.
            elapsed_s = min(now_s - self._ticked_s, 2 * TICK_S)
            self._ticked_s = now_s
            for key, link in list(self._links.items()):
                link.tick(elapsed_s)
                if link.is_idle:
                    link.close_all()
                    del self._links[key]

    def _dispatch(self, route: bytes, frames: list[Any]) -> None:
        pair = self._board.routes.get(route)
        try:
            if pair := pair or self._accept(route, frames):
                pair[0].receive(pair[1], frames)
        except ValueError, struct.error:  # The peer has sent a malformed message.
            if pair is not None:
                pair[0].lose(pair[1])

    def _accept(self, route: bytes, frames: list[Any]) -> tuple[Link, Connection] | None:
        """Find the link of a connection that a peer has dialled, from its greeting."""
        if peer_link.HEAD.unpack_from(frames[0].buffer)[0] not in peer_link.GREETINGS:
            return None
        key, is_local = sender_of(frames[-1]) or (b"", False)
        if key not in self._links:
            return None
        pair = self._board.routes[route] = self._links[key], Connection(route, is_local)
        return pair


class Talk:
    """Sends and receives in one conversation, from any thread."""

    def __init__(self, links: PeerLinks, link: Link, conversation: Conversation) -> None:
        self._links = links
        self._link = link
        self._conversation = conversation

    def send(self, data: memoryview, lane: int) -> Future[None]:
        """Send a message. Its memory may be changed again once the future is done."""
        done = Future[None]()
        conversation = self._conversation

        def change() -> None:
            conversation.stream(lane).add_send(data, done)
            if conversation.problem:
                conversation.end(conversation.problem)
            else:
                self._link.start_sending(conversation, lane)

        return self._start(change, done)

    def receive(self, target: Target, lane: int) -> Future[memoryview]:
        """Start receiving the peer's next message on a lane, and return a future for its bytes."""
        done = Future[memoryview]()

        def change() -> None:
            self._link.take(self._conversation, lane, lambda into: into.add_receive(target, done))

        return self._start(change, done)

    def close(self) -> None:
        """Fail the transfers on both sides. Messages that were sent still arrive."""
        with suppress(PeerLost):
            self._links.locked(lambda: self._link.close(self._conversation))

    def _start(self, change: Callable[[], None], done: Future[T]) -> Future[T]:
        try:
            self._links.locked(change)
        except PeerLost as error:
            done.set_exception(error.with_traceback(None))
        return done


def listen(
    receive: Callable[[], Future[memoryview]],
    on_message: Callable[[memoryview], None],
    on_end: Callable[[BaseException], None] = lambda error: None,
) -> None:
    """Pass each message that `receive` yields to a function, in order, until one fails."""

    def resume(received: Future[memoryview]) -> None:
        while received.done():
            if (error := received.exception()) is not None:
                on_end(error)
                return
            try:
                on_message(received.result())
            except Exception:  # Later messages still have to be handled.
                traceback.print_exc()
            received = receive()
        received.add_done_callback(resume)

    resume(receive())


def _complete(completions: Completions) -> None:
    for complete in completions:
        complete()
    completions.clear()  # An idle thread must not keep a large buffer alive.


def _unpack(request: memoryview) -> list[memoryview]:
    num_buffers = struct.unpack_from("<Q", request, 8)[0]
    buffers = []
    end = 8 * (2 + num_buffers)
    for size in struct.unpack_from(f"<{num_buffers}Q", request, 16):
        start = end + -end % ALIGNMENT_BYTES
        buffers.append(request[start : (end := start + size)])
    return buffers


def _first_ip(host: str) -> str:
    try:
        return resolve(host)[0]
    except OSError:
        return "0.0.0.0"
