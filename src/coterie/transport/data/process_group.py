"""The peer-to-peer transport: process groups that are rebuilt when the membership changes.

Gloo carries all operations, except that NCCL sums GPU tensors if each agent has its own GPU. No
call has a time limit. Calls wait on the agent's inbox instead, so the coordinator can interrupt
them when an agent dies, even if the operating system has not noticed. The shape suffix N stands for
the values of a vector.

A time limit would be wrong, because a large model may take hours over a slow link, and an agent may
compute for a long time before it takes part. The kernel closes connections to silent machines.
"""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple

import psutil
import torch
from torch import Tensor

from coterie.errors import Aborted
from coterie.machine.addresses import borrowed_socket
from coterie.machine.torch_internals import gloo_group
from coterie.transport.control.channel import Inbox
from coterie.transport.data import nccl
from coterie.transport.data.address_store import NO_LIMIT, AddressStore, AddressStoreServer
from coterie.transport.data.nccl import NcclGroup, NcclWork, c10d, have_own_gpus

RELEASE_POLL_S = 1.0  # between checks whether abandoned calls have ended
CONNECT_TIMEOUT_S = 60.0  # between agents that are all present
GATHER_POLL_S = 1.0  # after which an abandoned wait for agents ends


class PeerToPeerTransport:
    """Collective operations among the agents of one group, interruptible by an urgent message.

    `address` is the interface on which other agents reach this one; nothing listens elsewhere.
    """

    def __init__(self, address: str, inbox: Inbox) -> None:
        self._address, self._inbox = address, inbox
        self._builder = GroupBuilder(address, inbox)
        self.store_endpoint = AddressStoreServer(address).endpoint
        self._membership: _Membership | None = None
        self._groups: dict[tuple[str, ...], Any] = {}  # by agents
        self._nccl_groups: dict[tuple[str, ...], NcclGroup | None] = {}  # None: they cannot use it
        self._can_use_nccl = c10d.is_nccl_available()
        self._abandoned_calls: list[Callable[[], bool]] = []  # each tells whether it has ended
        self.sent_bytes = 0  # before any overhead of the collective operations

    def form(
        self,
        group_version: int,
        members: tuple[str, ...],
        me: str,
        store_endpoint: str,
        devices: tuple[str, ...] = (),
    ) -> None:
        """Build a group, or raise Aborted if an agent does not connect.

        `devices` are the IDs of the agents' devices, which determine whether NCCL is used.
        """
        self.leave()
        prefix = f"group-{group_version}"
        group = self._builder.build(
            store_endpoint, prefix, members, me, f"group {group_version} was not formed"
        )
        self._membership = _Membership(prefix, members, me, store_endpoint, devices)
        self._groups = {members: group}

    def connect_spare_store(self, endpoint: str) -> None:
        """Connect in the background to the store that is used if the current one is lost."""
        self._builder.connect_in_background(endpoint)

    def all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Tensor:
        """Sum the agents' vectors in place. The result is bitwise identical on all of them."""
        self.wait(self.start_all_reduce(vector_N, among))
        return vector_N

    def start_all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Any:
        """Start summing the agents' vectors in place, and return a handle for `wait`."""
        group = self._nccl_group(vector_N, among) if vector_N.is_cuda else None
        group = group or self._group(among)
        self.sent_bytes += vector_N.nbytes
        return call_or_abort(lambda: group.allreduce([vector_N]))

    def stream_all_reduce(self) -> AllReduceStream:
        """Return a stream that starts several sums one by one and waits for all at the end."""
        self._require_membership()
        return AllReduceStream(self)

    def all_gather(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> list[Tensor]:
        """Return the agents' vectors in the group's order. All must have the same length."""
        group = self._group(among)
        rows = [torch.empty_like(vector_N) for _ in range(group.size())]
        self.sent_bytes += vector_N.nbytes
        self.wait(call_or_abort(lambda: group.allgather([rows], [vector_N])))
        return rows

    def all_to_all(self, parts: tuple[Tensor, ...], among: tuple[str, ...] = ()) -> list[Tensor]:
        """Send part j to agent j, and return the parts for this agent in the group's order."""
        group = self._group(among)
        outgoing = torch.cat([part.reshape(-1) for part in parts])
        sizes, own_size = [part.numel() for part in parts], parts[group.rank()].numel()
        incoming = outgoing.new_empty(own_size * len(parts))
        # Empty lists stand for equal sizes.
        split = ([own_size] * len(parts), sizes) if len(set(sizes)) > 1 else ([], [])
        self.sent_bytes += outgoing.nbytes
        self.wait(call_or_abort(lambda: group.alltoall_base(incoming, outgoing, *split)))
        return list(incoming.view(len(parts), own_size))

    def send_receive(self, to: str, origin: str, vector_N: Tensor) -> Tensor:
        """Send a vector to one agent, and receive one of the same length from another."""
        group, to_rank, origin_rank = self._group(()), self._rank(to), self._rank(origin)
        received = torch.empty_like(vector_N)
        self.sent_bytes += vector_N.nbytes

        def send_and_receive() -> None:
            works = [group.send([vector_N], to_rank, 0), group.recv([received], origin_rank, 0)]
            for work in works:
                work.wait(NO_LIMIT)

        self._run_in_thread(send_and_receive)
        return received

    def send(self, peer: str, vector_N: Tensor) -> None:
        """Send a vector to one agent."""
        group, rank = self._group(()), self._rank(peer)
        self.sent_bytes += vector_N.nbytes
        self._run_in_thread(lambda: group.send([vector_N], rank, 0).wait(NO_LIMIT))

    def receive(self, peer: str, into_N: Tensor) -> Tensor:
        """Receive a vector of known length from one agent, in place."""
        group, rank = self._group(()), self._rank(peer)
        self._run_in_thread(lambda: group.recv([into_N], rank, 0).wait(NO_LIMIT))
        return into_N

    def wait(self, work: Any) -> None:
        """Wait for a collective operation that was started, or raise Aborted if it fails."""
        if isinstance(work, NcclWork):
            if not work.done.query():
                self._run_in_thread(work.done.synchronize)
            return
        future = work.get_future()
        if not future.done():
            future.add_done_callback(lambda _: self._inbox.notify())
            if not self._inbox.wait(future.done):
                self._abandoned_calls.append(future.done)
                raise Aborted("the membership has changed")
        call_or_abort(work.wait)

    def leave(self) -> None:
        """Release the groups. The coordinator interrupts agents that still wait for this one."""
        for nccl_group in filter(None, self._nccl_groups.values()):
            nccl_group.abort()
        self._nccl_groups = {}
        groups, self._groups, self._membership = list(self._groups.values()), {}, None
        calls, self._abandoned_calls = self._abandoned_calls, []
        if groups:
            threading.Thread(target=_release, args=(groups, calls), daemon=True).start()

    def _require_membership(self) -> _Membership:
        if self._membership is None:
            raise Aborted("there is no group")
        return self._membership

    def _rank(self, member: str) -> int:
        return self._require_membership().members.index(member)

    def _group(self, among: tuple[str, ...]) -> Any:
        """Return the group of all agents or of those in `among`, and build it on first use."""
        prefix, members, me, store_endpoint, _ = self._require_membership()
        participants = _participants(members, among)
        if participants not in self._groups:
            self._groups[participants] = self._builder.build(
                store_endpoint,
                "/".join((prefix, *participants)),
                participants,
                me,
                f"the group of {', '.join(participants)} was not formed",
            )
        return self._groups[participants]

    def _nccl_group(self, vector_N: Tensor, among: tuple[str, ...]) -> NcclGroup | None:
        """Return the NCCL group of these agents, or None if they cannot use NCCL."""
        membership = self._require_membership()
        participants = _participants(membership.members, among)
        if participants not in self._nccl_groups:
            device_by_member = dict(zip(membership.members, membership.devices, strict=False))
            can_connect = have_own_gpus([device_by_member.get(m, "") for m in participants])
            self._nccl_groups[participants] = (
                self._connect_nccl(participants, vector_N.new_zeros(1)) if can_connect else None
            )
        return self._nccl_groups[participants]

    def _connect_nccl(self, participants: tuple[str, ...], probe: Tensor) -> NcclGroup | None:
        """Connect an NCCL group. If that fails on any agent, all of them return None."""
        prefix, _, me, store_endpoint, _ = self._require_membership()
        if not self._do_all(self._can_use_nccl, participants):  # one may have failed before
            return None
        group, rank = NcclGroup(self._address), participants.index(me)

        def connect(store: Any) -> None:
            own_store = c10d.PrefixStore("/".join((prefix, "nccl", *participants)), store)
            group.connect(own_store, rank, len(participants), probe)

        try:
            self._builder.connect(
                store_endpoint, connect, "a GPU did not connect", nccl.CONNECT_TIMEOUT_S
            )
        except Aborted as error:
            group.abort()
            if self._inbox.has_urgent():
                raise
            print(f"NCCL failed, so GPUs use main memory: {error}", file=sys.stderr, flush=True)
            self._can_use_nccl = False
        return group if self._do_all(self._can_use_nccl, participants) else None

    def _do_all(self, can_do: bool, participants: tuple[str, ...]) -> bool:
        """Return whether `can_do` is true on all of these agents."""
        return bool(self.all_reduce(torch.tensor([float(not can_do)]), participants) == 0)

    def _run_in_thread(self, call: Callable[[], Any]) -> None:
        # Gloo has no futures for send and recv, and may block where they start; nor has NCCL.
        try:
            call_interruptibly(call, self._inbox, "the membership has changed")
        except CallAbandoned as abandoned:
            thread = abandoned.thread
            self._abandoned_calls.append(lambda: not thread.is_alive())
            raise


class _Membership(NamedTuple):
    """The facts that are needed to build a subgroup."""

    prefix: str
    members: tuple[str, ...]
    me: str
    store_endpoint: str
    devices: tuple[str, ...]


class AllReduceStream:
    """Sums that run while later tensors are computed. All agents start them in the same order."""

    def __init__(self, transport: PeerToPeerTransport) -> None:
        self._transport = transport
        self._works: list[tuple[Any, Tensor]] = []

    def add(self, part: Tensor) -> None:
        """Start the sum of a tensor, in place."""
        self._works.append((self._transport.start_all_reduce(part), part))

    def finish(self) -> list[Tensor]:
        """Wait for the sums in the order of `add`, or raise Aborted if one fails."""
        for work, _ in self._works:
            self._transport.wait(work)
        return [part for _, part in self._works]


def _participants(members: tuple[str, ...], among: tuple[str, ...]) -> tuple[str, ...]:
    """Return all agents, or only those in `among`."""
    return tuple(m for m in members if m in among) if among else members


def _release(groups: list[Any], abandoned_calls: list[Callable[[], bool]]) -> None:
    """Drop the last references to groups, in a thread of its own.

    A group's destructor joins threads that may wait for a silent peer, in whichever thread drops
    the last reference, which may be held by a traceback. So groups with an abandoned call are kept
    until that has ended, at the latest when the peer disconnects or its machine is silent.
    """
    while not all(has_ended() for has_ended in abandoned_calls):
        time.sleep(RELEASE_POLL_S)
    groups.clear()


class CallAbandoned(Aborted):
    """The caller stopped waiting. The call continues in its thread until a connection closes."""

    def __init__(self, reason: str, thread: threading.Thread) -> None:
        super().__init__(reason)
        self.thread = thread


class GroupBuilder:
    """Builds process groups, and keeps the connections to their address stores.

    `address` is the interface on which other agents reach this one.
    """

    def __init__(self, address: str, inbox: Inbox) -> None:
        self._device = c10d.ProcessGroupGloo.create_device(hostname=address)
        self._inbox = inbox
        self._stores: dict[str, AddressStore] = {}  # free connections, by endpoint
        self._opened_stores: list[AddressStore] = []  # torch does not keep them alive

    def connect_in_background(self, endpoint: str) -> None:
        """Connect to a store that a later group may need."""
        if endpoint and endpoint not in self._stores:
            threading.Thread(target=self._try_to_connect, args=(endpoint,), daemon=True).start()

    def _try_to_connect(self, endpoint: str) -> None:
        with suppress(RuntimeError):  # `build` connects again, and reports
            self._stores[endpoint] = self._connect_store(endpoint)

    def _connect_store(self, endpoint: str) -> AddressStore:
        store = AddressStore(endpoint, timedelta(seconds=CONNECT_TIMEOUT_S))
        self._opened_stores.append(store)
        return store

    def build(
        self, endpoint: str, prefix: str, members: tuple[str, ...], me: str, abort_reason: str
    ) -> Any:
        """Build a group whose agents meet in a store under `prefix`, or raise Aborted."""

        def interruptibly(call: Callable[[], Any]) -> Any:
            return call_interruptibly(call, self._inbox, abort_reason)

        with closed_when_silent(), self._connected(endpoint, abort_reason) as store:
            group_store = c10d.PrefixStore(prefix, store)
            interruptibly(lambda: group_store.set(f"present/{me}", ""))
            while not interruptibly(lambda: _are_present(group_store, members)):
                continue
            rank, size = members.index(me), len(members)
            return interruptibly(lambda: self._make_group(group_store, rank, size))

    def connect(
        self, endpoint: str, call: Callable[[Any], None], abort_reason: str, timeout_s: float
    ) -> None:
        """Run a function that connects agents through a store. Raise Aborted after the time-out."""
        with self._connected(endpoint, abort_reason) as store:
            call_interruptibly(lambda: call(store), self._inbox, abort_reason, timeout_s)

    @contextmanager
    def _connected(self, endpoint: str, abort_reason: str) -> Iterator[Any]:
        """Lend a connection to a store. It is reused only if no call on it was abandoned."""
        store = self._stores.pop(endpoint, None)  # an abandoned call keeps it locked
        if store is None:
            store = call_interruptibly(
                lambda: self._connect_store(endpoint), self._inbox, abort_reason
            )
        yield store
        self._stores[endpoint] = store

    def _make_group(self, store: Any, rank: int, size: int) -> Any:
        timeout = timedelta(seconds=CONNECT_TIMEOUT_S)
        return gloo_group(c10d.ProcessGroupGloo, store, rank, size, self._device, timeout, NO_LIMIT)


def _are_present(store: Any, members: tuple[str, ...]) -> bool:
    """Return whether all agents have arrived to form the group. Some may still be computing."""
    try:
        store.wait([f"present/{name}" for name in members], timedelta(seconds=GATHER_POLL_S))
    except c10d.DistStoreError:
        return False
    return True


def call_or_abort(call: Callable[[], Any]) -> Any:
    """Return a call's result. torch reports a lost peer as RuntimeError, which becomes Aborted."""
    try:
        return call()
    except RuntimeError as error:
        raise Aborted(f"an agent has left: {str(error).splitlines()[0]:.120}") from error


def call_interruptibly(
    call: Callable[[], Any], inbox: Inbox, abort_reason: str, timeout_s: float | None = None
) -> Any:
    """Run a blocking call in a thread, and return its result.

    Raises CallAbandoned if an urgent message arrives first, or after the time-out.
    """
    results: list[tuple[Any, Exception | None]] = []

    def run() -> None:
        try:
            results.append((call_or_abort(call), None))
        except Exception as error:  # raised in the caller's thread
            results.append((None, error))
        inbox.notify()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    if not inbox.wait(lambda: bool(results), timeout_s):
        raise CallAbandoned(abort_reason, thread)
    value, error = results[0]
    if error is not None:
        raise error
    return value


SILENCE_S = 60
PROBE_S = 15  # between probes of an idle connection
# By name, as not every system has all of them.
TCP_OPTIONS = {
    "TCP_KEEPIDLE": PROBE_S,
    "TCP_KEEPALIVE": PROBE_S,  # the same on macOS
    "TCP_KEEPINTVL": PROBE_S,
    "TCP_KEEPCNT": SILENCE_S // PROBE_S - 1,
    "TCP_USER_TIMEOUT": 1000 * SILENCE_S,  # for data that nobody confirms
}


@contextmanager
def closed_when_silent() -> Iterator[None]:
    """Make the connections opened within the block close after a minute of silence."""
    process = psutil.Process()
    before = set(process.net_connections("tcp"))
    yield
    for connection in set(process.net_connections("tcp")) - before:
        if connection.fd >= 0 and connection.raddr:  # Windows reports no descriptors
            with suppress(OSError):  # another thread has closed it since
                _limit_silence(connection.fd)


def _limit_silence(descriptor: int) -> None:
    with borrowed_socket(descriptor) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_OPTIONS.items():
            if (option := getattr(socket, name, None)) is not None:
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
