"""Concurrent request-response calls to processes that can only connect outwards.

A call either gets a response or is lost. It is never repeated here, because only the caller knows
whether that is safe. The callee can send parts of its response early, with `send_part`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

import zmq
import zmq.asyncio

from coterie.cluster.transport.connection.channels import CALLS
from coterie.cluster.transport.connection.dialer import TICK_S, Dialer
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.connection.shutdown import terminate
from coterie.cluster.transport.connection.sockets import Listener, sender_key
from coterie.cluster.transport.connection.zero_copy import send_without_copy
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import make_identity, name_of_agent
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.port_forwarder import (
    cancel_all,
)
from coterie.cluster.transport.data.relay import split_address
from coterie.errors import CoterieError, JoinError

CHUNK_BYTES = 1 << 18
JOINED_BYTES = 1 << 16
# These replace a call's number. READY: the callee has connected. GOODBYE: the server has ended.
# From the caller, READY followed by a number cancels that call.
READY = b""
GOODBYE = b"\0"
REJOIN = b"\1"  # Like GOODBYE, but the callee should join again.
LEAVING = b"\2"  # The callee asks for a GOODBYE, and responds to calls until it gets that.
PART = b"+"  # follows the number of a call that has not ended yet
PROBE_S, PROBE_GAP_S = 0.5, 0.01  # after a connection has closed: ZeroMQ does not say whose

Frames = Sequence[Any]  # bytes, or objects with the buffer protocol
Buffers = list[memoryview]
Answer = Callable[[Buffers], Awaitable[Frames]]

_LOGGER = logging.getLogger("coterie.calls")
_CALL: ContextVar[tuple[zmq.asyncio.Socket, bytes]] = ContextVar("call")  # that a task responds to


class CallLost(CoterieError):
    """The callee is gone. `was_sent` tells whether the call may have had an effect."""

    def __init__(self, name: str, was_sent: bool) -> None:
        super().__init__(f"{name} disconnected before it responded.")
        self.name = name
        self.was_sent = was_sent


class ServerLost(JoinError):
    """The server has ended without saying so."""


class _Callee(NamedTuple):
    identity: bytes
    key: bytes


class CallServer:
    """Calls the processes that have connected with an admitted key, within one event loop.

    `on_ready` receives a process's name and its description of itself. `on_gone` receives the name.
    With `keys`, the callees of an earlier server can still connect. `on_leaving` receives the name
    of a process that waits to be dismissed.

    Calls are routed by the secret identity with which the control channel has admitted a process.
    A temporary key that has expired therefore cannot take the calls of another process.

    >>> from coterie.cluster.transport.control.keys import CoordinatorKeys
    >>> async def add(frames):
    ...     return [bytes(frames[0]) + b" = 4"]
    >>> async def call():
    ...     key, ready = CoordinatorKeys.make().join_key, asyncio.Event()
    ...     server = CallServer(Admission(frozenset([key.agent_public])), lambda *_: ready.set())
    ...     ann = asyncio.create_task(CallAnswerer(server.address, key, "ann").run(add))
    ...     await ready.wait()
    ...     answer = await server.call("ann", [b"2 + 2"])
    ...     ann.cancel()
    ...     await server.close()
    ...     return bytes(answer[0])
    >>> asyncio.run(call())
    b'2 + 2 = 4'
    """

    def __init__(
        self,
        admission: Admission,
        on_ready: Callable[[str, Buffers], object],
        on_gone: Callable[[str], object] = lambda name: None,
        keys: CoordinatorKeys | None = None,
        on_leaving: Callable[[str], object] = lambda name: None,
    ) -> None:
        self._on_leaving = on_leaving
        self._on_ready = on_ready
        self._on_gone = on_gone
        self._open: dict[str, dict[bytes, asyncio.Future[Buffers]]] = {}  # by name and number
        self._on_part: dict[tuple[str, bytes], Callable[[Buffers], object]] = {}
        self._numbers = itertools.count(1)
        self._admission = admission
        self._callees: dict[str, _Callee] = {}  # the last one that was ready, by name
        keys = keys or CoordinatorKeys.make()
        self._listener = Listener(
            zmq.asyncio.Context(), CALLS, keys.server_secret, admission.is_known, router_mandatory=1
        )
        self._router: zmq.asyncio.Socket = self._listener.socket
        self._monitor: Any = self._router.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self.address = self._listener.bind_local()  # host:port#key
        self.forwarded_address = self._listener.address  # for the run's port forwarder
        self._tasks = [asyncio.create_task(work) for work in (self._receive(), self._watch())]

    async def call(
        self, name: str, frames: Frames, on_part: Callable[[Buffers], object] | None = None
    ) -> Buffers:
        """Send a request and return the response, or raise CallLost if there will be none.

        `on_part` gets the parts that precede the response, in order. It must not raise.
        """
        calls = self._open.get(name)
        if calls is None:
            raise CallLost(name, was_sent=False)
        number = next(self._numbers).to_bytes(8, "big")
        answer: asyncio.Future[Buffers] = asyncio.get_running_loop().create_future()
        calls[number] = answer
        if on_part is not None:
            self._on_part[name, number] = on_part
        try:
            if not await self._send(name, [number, *split_frames(frames)]):
                raise CallLost(name, was_sent=False)
            return await answer
        except asyncio.CancelledError:
            if self._open.get(name) is calls:
                await self._send(name, [READY, number])
            raise
        finally:
            calls.pop(number, None)
            self._on_part.pop((name, number), None)
            answer.cancel()  # nobody waits any more

    def forget(self, name: str) -> None:
        """Fail all open calls to a process that is gone, and refuse new ones until it is back."""
        calls = self._open.pop(name, None)
        if calls is None:
            return
        self._on_gone(name)
        for answer in calls.values():
            if not answer.done():
                answer.set_exception(CallLost(name, was_sent=True))

    def ask_to_rejoin(self, name: str) -> None:
        """Tell a process that an earlier server has admitted to join again."""
        self._tasks.append(asyncio.create_task(self._send_away(name, REJOIN)))

    def dismiss(self, name: str) -> None:
        """Tell a process to end, and fail its open calls."""
        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(asyncio.create_task(self._send_away(name, GOODBYE)))

    async def _send_away(self, name: str, order: bytes) -> None:
        await self._send(name, [order])
        self.forget(name)

    async def close(self, ends_callees: bool = True) -> None:
        """Fail all open calls and close the port. Calling it again does nothing."""
        if self._router.closed:
            return
        await cancel_all(*self._tasks)
        for name in list(self._open):
            if ends_callees:
                await self._send(name, [GOODBYE])
            self.forget(name)
        self._router.disable_monitor()
        self._monitor.close(linger=0)
        self._listener.close()

    async def _send(self, name: str, frames: Frames) -> bool:
        """Send frames to a process, and return whether it was still connected."""
        callee = self._callees.get(name)
        if callee is None:
            return False
        if self._admission.is_known(callee.key):
            is_sent = await self._send_to(callee.identity, frames)
        else:  # A process whose pairing has been revoked gets only a goodbye.
            await self._send_to(callee.identity, [GOODBYE])
            is_sent = False
        if not is_sent:
            self.forget(name)
        return is_sent

    async def _send_to(self, identity: bytes, frames: Frames) -> bool:
        try:
            await send_without_copy(self._router, [identity, *frames])
        except zmq.ZMQError:
            return False
        return True

    def _admits(self, name: str, sender: _Callee) -> bool:
        process = sender.identity.partition(b"#")[0]
        if self._admission.refusal(process, sender.key, time.monotonic()):
            return False
        return not self._admission.name_refusal(name, sender.key)

    async def _receive(self) -> None:
        while True:
            identity, *frames = await self._router.recv_multipart(copy=False)
            if not frames:
                continue
            name = name_of_agent(identity.bytes)
            sender = _Callee(identity.bytes, sender_key(frames[0]))
            number, *buffers = [frame.buffer for frame in frames]
            if bytes(number) == READY and self._admits(name, sender):
                self.forget(name)  # calls in flight were lost with the connection
                self._callees[name] = sender
                self._open[name] = {}
                self._on_ready(name, buffers)
            elif bytes(number) != READY and name not in self._callees:
                continue  # A response for a server that has crashed can precede the introduction.
            elif sender != self._callees.get(name):  # It was refused, or another has its name now.
                await self._send_to(sender.identity, [GOODBYE])
            elif not self._admission.is_known(sender.key):
                await self._send_away(name, GOODBYE)
            elif bytes(number) == LEAVING:
                self._on_leaving(name)
            elif bytes(number[8:]) == PART:
                await self._receive_part(name, bytes(number[:8]), buffers)
            elif (answer := self._open.get(name, {}).get(bytes(number))) and not answer.done():
                if buffers:
                    answer.set_result(join_frames(buffers))
                else:  # the callee failed
                    answer.set_exception(CallLost(name, was_sent=True))

    async def _receive_part(self, name: str, number: bytes, buffers: Buffers) -> None:
        if number not in self._open.get(name, {}):  # The callee has reconnected, and works in vain.
            await self._send(name, [READY, number])
        elif on_part := self._on_part.get((name, number)):
            on_part(join_frames(buffers))

    async def _watch(self) -> None:
        """Find out whose connection has closed, and fail its calls."""
        while True:
            await self._monitor.recv_multipart()
            for _ in range(round(PROBE_S / PROBE_GAP_S)):
                for name in list(self._open):
                    await self._send(name, [READY])
                await asyncio.sleep(PROBE_GAP_S)


class CallAnswerer:
    """Responds to concurrent calls. `about` describes this process to the caller.

    `forwarder` is a port that forwards to the address.
    """

    def __init__(
        self, address: str, key: JoinKey, name: str, about: Frames = (), forwarder: str = ""
    ) -> None:
        _, server_public = split_address(address)
        self.should_rejoin = False  # whether `run` has ended because the server was restarted
        self._about = about
        self._context = zmq.asyncio.Context()
        locator = Locator.of(forwarder or address, key)
        identity = make_identity(name).encode()
        self._dialer = Dialer(self._context, CALLS, locator, identity, server_public)
        self._dealer: zmq.asyncio.Socket = self._dialer.socket
        self._answers: dict[bytes, asyncio.Task[None]] = {}  # by the number of the call

    @property
    def is_connected(self) -> bool:
        """Whether the server can be reached."""
        return self._dialer.is_connected

    async def run(self, answer: Answer, is_leaving: Callable[[], bool] = bool) -> None:
        """Respond until the server ends, or dismisses this process once `is_leaving()` is true.

        Raises:
            JoinError: If the server refuses the key or is lost.
        """
        work = self._introduce(is_leaving), self._receive(answer)
        loops = [asyncio.create_task(each) for each in work]
        try:
            done, _ = await asyncio.wait(loops, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            await cancel_all(*loops, *self._answers.values())
            self._dialer.close()
            terminate(self._context)

    async def _introduce(self, is_leaving: Callable[[], bool]) -> None:
        """Describe this process to the server after each connection, and ask to leave."""
        locator = self._dialer.locator
        while True:
            await self._dialer.monitor.poll(int(1000 * TICK_S))
            for result in self._dialer.update():
                if result is Handshake.ACCEPTED:
                    for abandoned in self._answers.values():  # READY makes the server forget them.
                        abandoned.cancel()
                    await self._dealer.send_multipart([READY, *self._about])
                elif result is Handshake.RUN_GONE:
                    raise ServerLost(locator.why_gone)
                elif result is Handshake.KEY_REFUSED:
                    raise JoinError(
                        f"The server at {locator.endpoint} refused this key. Copy its join.key "
                        "again."
                    )
            if is_leaving():
                if not self.is_connected:  # The server has given up its calls already.
                    return
                await self._dealer.send_multipart([LEAVING])
            self._dealer.get(zmq.EVENTS)  # Reconnecting may have used up the socket's wake-up.

    async def _receive(self, answer: Answer) -> None:
        while True:
            number, *frames = await self._dealer.recv_multipart(copy=False)
            if number.bytes in (GOODBYE, REJOIN):
                self.should_rejoin = number.bytes == REJOIN
                return
            if number.bytes != READY:
                buffers = join_frames([frame.buffer for frame in frames])
                task = asyncio.create_task(self._answer(answer, number.bytes, buffers))
                self._answers[number.bytes] = task
                task.add_done_callback(partial(self._forget, number.bytes))
            elif frames and (abandoned := self._answers.get(frames[0].bytes)):
                abandoned.cancel()

    def _forget(self, number: bytes, task: asyncio.Task[None]) -> None:
        self._answers.pop(number, None)

    async def _answer(self, answer: Answer, number: bytes, frames: Buffers) -> None:
        _CALL.set((self._dealer, number))
        try:
            reply = split_frames(await answer(frames))
        except Exception:
            _LOGGER.exception("A call failed.")
            reply = []
        await send_without_copy(self._dealer, [number, *reply])


def send_part(frames: Frames) -> None:
    """Send a part of the response that the current task computes for a `CallAnswerer`."""
    dealer, number = _CALL.get()
    dealer.send_multipart([number + PART, *split_frames(frames)])  # It queues without a limit.


def split_frames(frames: Frames) -> list[Any]:
    """Prepare frames for ZeroMQ by joining small ones and splitting large ones.

    Each frame costs time, and a ping has to wait for the frame that is being sent.

    >>> [len(part) for part in split_frames([b"head", b"body"])]
    [28]
    >>> [len(part) for part in split_frames([b"head", bytes(CHUNK_BYTES + 1)])]
    [20, 4, 262144, 1]
    """
    views = [memoryview(frame).cast("B") if len(frame) else memoryview(b"") for frame in frames]
    sizes = [len(view) for view in views]
    head = struct.pack(f"<I{len(sizes)}Q", len(sizes), *sizes)
    if sum(sizes) <= JOINED_BYTES:
        return [b"".join([head, *views])]
    return [
        head,
        *(v[at : at + CHUNK_BYTES] for v in views for at in range(0, len(v), CHUNK_BYTES)),
    ]


def join_frames(parts: Buffers) -> Buffers:
    """Restore the frames that `split_frames` joined or split.

    >>> parts = [memoryview(part) for part in split_frames([b"", bytes(CHUNK_BYTES), b"end"])]
    >>> [len(frame) for frame in join_frames(parts)]
    [0, 262144, 3]
    """
    (num,) = struct.unpack_from("<I", parts[0])
    sizes = struct.unpack_from(f"<{num}Q", parts[0], 4)
    rest = parts[0][4 + 8 * num :]
    if len(parts) == 1:
        ends = list(itertools.accumulate(sizes))
        return [rest[end - size : end] for size, end in zip(sizes, ends, strict=True)]
    chunks = iter(parts[1:])
    joined = [list(itertools.islice(chunks, -(-size // CHUNK_BYTES))) for size in sizes]
    return [each[0] if len(each) == 1 else memoryview(b"".join(each)) for each in joined]
