"""The peer-to-peer transport: groups that are rebuilt on lasting links when the membership changes.

Tensors travel through main memory, except that NCCL sums them if each agent has its own GPU and
they need no encryption. The shape suffix N stands for the values of a vector.

No call has a time limit, because a large model may take hours over a slow link, and an agent may
compute for a long time before it takes part. A wait ends when the peer's machine has been silent,
or when the coordinator puts an urgent message into the agent's inbox.
"""

from __future__ import annotations

import multiprocessing.connection
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.data import nccl
from coterie.cluster.transport.data.address_store import AddressStore, AddressStoreServer
from coterie.cluster.transport.data.nccl import NcclGroup, NcclWork, c10d, have_own_gpus
from coterie.cluster.transport.data.peer_channel import DIRECT, FIRST_TOPIC, NCCL_STORE, PeerChannel
from coterie.cluster.transport.data.peer_group import PeerGroup, Work
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_streams import PeerLost, PeerSilent
from coterie.cluster.transport.data.peer_tensors import bytes_of
from coterie.errors import Aborted, PeerUnreachable
from coterie.machine.compute.host_copies import copy_from_host, start_copy_to_host, to_device
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import host_of, peer_endpoint
from coterie.machine.processes.active_wait import wait_actively

NCCL_POLL_S = 0.5  # between two checks of a sum that NCCL has not finished
MAX_DEFERRED_BYTES = 1 << 23  # The sums of a larger gradient are worth a thread's wake-ups.
MAX_ACTIVE_WAIT_S = 0.1  # Waking up costs little in comparison with a longer wait.
INBOX_POLL_S = 0.01
NCCL_FAILED = "NCCL failed, so GPUs use main memory: {}. To find the cause, set NCCL_DEBUG=WARN."


class PeerToPeerTransport:
    """Collective operations among the agents of one group, interruptible by an urgent message.

    `address` is the interface on which other agents reach this one; nothing listens elsewhere.
    `encrypts` is whether traffic to other machines is encrypted.
    """

    def __init__(
        self, address: str, inbox: Inbox, encrypts: bool = True, coordinator_host: str = ""
    ) -> None:
        self._inbox = inbox
        self._encrypts = encrypts
        self.coordinator_host = coordinator_host
        self.links = PeerLinks(address, encrypts, coordinator_host)
        self._membership: _Membership | None = None
        self._nccl_groups: dict[tuple[str, ...], NcclGroup | None] = {}  # None: they cannot use it
        self._nccl_store: AddressStoreServer | None = None
        self._can_use_nccl = c10d.is_nccl_available()
        self._has_own_core = False  # Otherwise an active wait takes time from a computation.
        self.sent_bytes = 0  # before any overhead of the collective operations

    @property
    def contact(self) -> str:
        """What the other agents need to connect to this one."""
        return self.links.contact

    def form(
        self,
        group_version: int,
        members: tuple[str, ...],
        me: str,
        contacts: tuple[str, ...],
        devices: tuple[str, ...] = (),
    ) -> None:
        """Build a group without waiting for its agents. Each version can be built only once.

        `devices` are the IDs of the agents' devices, which determine whether NCCL is used.
        """
        self.leave()
        name = f"group {group_version}"
        by_member = dict(zip(members, contacts, strict=True))
        self.links.introduce(contacts, replaces=True)
        channel = call_or_abort(lambda: PeerChannel(self.links, name, by_member, me))
        self._membership = _Membership(name, members, devices, {members: PeerGroup(channel)}, {})
        self._has_own_core = granted_cores() >= len(members)

    def all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Tensor:
        """Sum the agents' vectors in place. The result is bitwise identical on all of them."""
        self.wait(self.start_all_reduce(vector_N, among))
        return vector_N

    def start_all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Any:
        """Start summing the agents' vectors in place, and return a handle for `wait`."""
        nccl_group = self._nccl_group(vector_N, among) if vector_N.is_cuda else None
        self.sent_bytes += vector_N.nbytes
        if nccl_group is not None:
            return _start_on_gpus(nccl_group, vector_N)
        group = self._group(among)
        copy = start_copy_to_host(vector_N)
        return _InPlace(group.all_reduce(copy.buffer, copy.wait), copy.buffer, vector_N)

    def stream_all_reduce(self) -> AllReduceStream:
        """Return a stream that starts several sums one by one and waits for all at the end."""
        return AllReduceStream(self, self._group(()), self._inbox, self._has_own_core)

    def all_gather(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> list[Tensor]:
        """Return the agents' vectors in the group's order. All must have the same length."""
        self.sent_bytes += vector_N.nbytes
        outgoing = [_in_main_memory(vector_N)] * self._group(among).size
        return self._exchange(outgoing, among, vector_N.device)

    def all_to_all(self, parts: tuple[Tensor, ...], among: tuple[str, ...] = ()) -> list[Tensor]:
        """Send part j to agent j, and return the parts for this agent in the group's order."""
        self.sent_bytes += sum(part.nbytes for part in parts)
        outgoing = [_in_main_memory(part).view(-1) for part in parts]
        return self._exchange(outgoing, among, parts[0].device)

    def send_receive(self, to: str, origin: str, vector_N: Tensor) -> Tensor:
        """Send a vector to one agent, and receive one of the same length from another."""
        sending = self._start_send(to, vector_N)
        received_N = self.receive(origin, torch.empty_like(vector_N))
        await_work(sending, self._inbox)
        return received_N

    def send(self, peer: str, vector_N: Tensor) -> None:
        """Send a vector to one agent, which may receive it later."""
        await_work(self._start_send(peer, vector_N), self._inbox)

    def receive(self, peer: str, into_N: Tensor) -> Tensor:
        """Receive a vector of known length from one agent, in place."""
        is_usable = into_N.is_cpu and into_N.is_contiguous()
        buffer_N = (
            into_N if is_usable else torch.empty(into_N.shape, dtype=into_N.dtype, device="cpu")
        )
        receiving = self._group(()).channel.receive(self._rank(peer), bytes_of(buffer_N), DIRECT)
        self.wait(_InPlace(receiving, buffer_N, into_N))
        return into_N

    def send_to_others(self, topic: int, data: bytes) -> None:
        """Send bytes to the other agents without waiting. Each topic keeps its own order."""
        channel = self._group(()).channel
        self.sent_bytes += len(data)
        for rank in range(channel.size):
            if rank != channel.rank:
                call_or_abort(partial(channel.send, rank, memoryview(data), FIRST_TOPIC + topic))

    def receive_from(self, member: str, topic: int, timeout_s: float | None = None) -> bytes | None:
        """Return an agent's next bytes on a topic, or None if they take longer than `timeout_s`."""
        receives = self._require_membership().receives
        if (member, topic) not in receives:
            channel = self._group(()).channel
            receive = partial(channel.receive, self._rank(member), None, FIRST_TOPIC + topic)
            receives[member, topic] = call_or_abort(receive)
            receives[member, topic].add_done_callback(lambda _: self._inbox.notify())
        if self._inbox.wait(receives[member, topic].done, timeout_s):
            return bytes(call_or_abort(receives.pop((member, topic)).result))
        if self._inbox.has_urgent():
            raise Aborted("the membership has changed")
        return None

    def wait(self, work: _OnGpus | _InPlace) -> None:
        """Wait for a collective operation that was started, or raise Aborted if it fails."""
        if isinstance(work, _OnGpus):
            self._await_nccl(work)
            return
        await_work(work.work, self._inbox)
        if work.buffer is not work.target:
            copy_from_host(work.target, work.buffer.detach())

    def leave(self) -> None:
        """Close the groups, which aborts the agents that still wait for this one."""
        for nccl_group in filter(None, self._nccl_groups.values()):
            nccl_group.abort()
        self._nccl_groups = {}
        if self._nccl_store is not None:
            self._nccl_store.renew()
        membership, self._membership = self._membership, None
        for group in list(membership.groups.values()) if membership else ():
            group.close()

    def close(self, delivers: bool = True) -> None:
        """Leave the group and disconnect, by default once the others have what was sent."""
        self.leave()
        self.links.close(delivers)

    def _start_send(self, peer: str, vector_N: Tensor) -> Work:
        self.sent_bytes += vector_N.nbytes
        data = bytes_of(_in_main_memory(vector_N))
        return self._group(()).channel.send(self._rank(peer), data, DIRECT)

    def _exchange(
        self, outgoing: list[Tensor], among: tuple[str, ...], device: torch.device
    ) -> list[Tensor]:
        group = self._group(among)
        incoming = [torch.empty_like(outgoing[group.rank]) for _ in outgoing]
        await_work(group.all_to_all(outgoing, incoming), self._inbox)
        return [to_device(part, device) for part in incoming]

    def _require_membership(self) -> _Membership:
        if self._membership is None:
            raise Aborted("there is no group")
        return self._membership

    def _rank(self, member: str) -> int:
        return self._require_membership().members.index(member)

    def _group(self, among: tuple[str, ...]) -> PeerGroup:
        """Return the group of all agents or of those in `among`, and build it on first use."""
        _, members, _, groups, _ = self._require_membership()
        participants = _participants(members, among)
        if participants not in groups:
            ranks = [*map(members.index, participants)]
            groups[participants] = PeerGroup(groups[members].channel.among(ranks))
        return groups[participants]

    def _nccl_group(self, vector_N: Tensor, among: tuple[str, ...]) -> NcclGroup | None:
        """Return the NCCL group of these agents, or None if they cannot use NCCL."""
        membership = self._require_membership()
        participants = _participants(membership.members, among)
        if participants not in self._nccl_groups:
            device_by_member = dict(zip(membership.members, membership.devices, strict=False))
            can_connect = have_own_gpus([device_by_member.get(m, "") for m in participants])
            if self._encrypts and len(set(self._group(among).channel.hosts)) > 1:
                can_connect = False  # NCCL cannot encrypt.
            self._nccl_groups[participants] = (
                self._connect_nccl(participants, vector_N.new_zeros(1)) if can_connect else None
            )
        return self._nccl_groups[participants]

    def _connect_nccl(self, participants: tuple[str, ...], probe: Tensor) -> NcclGroup | None:
        """Connect an NCCL group. If that fails on any agent, all of them return None."""
        if not self._do_all(self._can_use_nccl, participants):  # one may have failed before
            return None
        prefix = "/".join((self._require_membership().name, *participants))
        rank = self._group(participants).rank
        endpoint = self._share_store(participants)
        group = NcclGroup(host_of(self.contact))

        def connect() -> None:
            target = peer_endpoint(endpoint, self.coordinator_host)
            group.store = AddressStore(target, timedelta(seconds=nccl.CONNECT_TIMEOUT_S))
            group.connect(c10d.PrefixStore(prefix, group.store), rank, len(participants), probe)

        try:
            connecting = _in_thread(connect, self._inbox)
            if not self._inbox.wait(connecting.done, nccl.CONNECT_TIMEOUT_S):
                raise Aborted("a GPU did not connect")
            call_or_abort(connecting.result)
        except Aborted as error:
            group.abort()
            if self._inbox.has_urgent():
                raise
            print(NCCL_FAILED.format(error), file=sys.stderr, flush=True)
            self._can_use_nccl = False
        if not self._do_all(self._can_use_nccl, participants):
            return None
        check = partial(self._check_sum, group, self._group(participants).channel, participants)
        group.watch(check, NCCL_POLL_S, self._inbox.notify)
        return group

    def _share_store(self, participants: tuple[str, ...]) -> str:
        """Return the endpoint of the first participant's store, in which NCCL's ranks meet."""
        channel = self._group(participants).channel
        address = host_of(self.contact)
        if channel.rank:
            await_work(receiving := channel.receive(0, None, NCCL_STORE), self._inbox)
            return bytes(receiving.result()).decode()
        if self._nccl_store is None or host_of(self._nccl_store.endpoint) != address:
            self._nccl_store = call_or_abort(lambda: AddressStoreServer(address))
        assert self._nccl_store is not None
        for rank in range(1, channel.size):
            channel.send(rank, memoryview(self._nccl_store.endpoint.encode()), NCCL_STORE)
        return self._nccl_store.endpoint

    def _await_nccl(self, started: _OnGpus) -> None:
        """Wait for a sum on the GPU. NCCL itself would wait forever for a silent agent."""
        work, group = started
        if work is not None and not work.done.query():
            finished = _in_thread(work.done.synchronize, self._inbox)
            if not self._inbox.wait(lambda: finished.done() or group.failure is not None):
                raise Aborted("the membership has changed")
            if group.failure is None:
                call_or_abort(finished.result)
        if group.failure is not None:  # A sum that was aborted ends too.
            raise group.failure
        call_or_abort(group.raise_if_failed)

    def _check_sum(self, group: NcclGroup, channel: PeerChannel, names: tuple[str, ...]) -> None:
        """Raise Aborted if a sum among these agents can no longer finish."""
        if self._inbox.has_urgent():
            raise Aborted("the membership has changed")
        call_or_abort(group.raise_if_failed)
        peers = [j for j in range(channel.size) if j != channel.rank]
        for name, echo in {
            names[j]: self.links.echo(channel.contacts[j], 0) for j in peers
        }.items():
            try:
                await_work(echo, self._inbox)
            except PeerUnreachable:
                raise PeerUnreachable(name) from None

    def _do_all(self, can_do: bool, participants: tuple[str, ...]) -> bool:
        """Return whether `can_do` is true on all of these agents."""
        return bool(self.all_reduce(torch.tensor([float(not can_do)]), participants) == 0)


class _InPlace(NamedTuple):
    """An operation on a buffer in main memory, whose result belongs in `target`."""

    work: Future[Any]
    buffer: Tensor
    target: Tensor


class _OnGpus(NamedTuple):
    """A sum that NCCL computes."""

    work: NcclWork | None  # None if the group had failed before
    group: NcclGroup


class _Membership(NamedTuple):
    """The members of the current group, and the subgroups that they have formed.

    Each new group gets its own instance, so a thread of an aborted round cannot change it.
    """

    name: str
    members: tuple[str, ...]
    devices: tuple[str, ...]
    groups: dict[tuple[str, ...], PeerGroup]  # by agents
    receives: dict[tuple[str, int], Future[memoryview]]  # by sender and topic, until they are taken


class AllReduceStream:
    """Sums that run while later tensors are computed. All agents start them in the same order.

    Small sums in shared memory take less time than waking another thread, so `finish` runs them.
    """

    def __init__(
        self, transport: PeerToPeerTransport, group: PeerGroup, inbox: Inbox, has_own_core: bool
    ) -> None:
        self._transport = transport
        self._group = group
        self._inbox = inbox
        self._max_active_s = MAX_ACTIVE_WAIT_S if has_own_core else 0.0
        self._began_s = time.perf_counter()
        self._num_bytes = 0
        self._works: list[tuple[Any, Tensor]] = []

    def add(self, part: Tensor) -> None:
        """Start the sum of a tensor, in place."""
        self._num_bytes += part.nbytes
        may_defer = part.is_cpu and part.is_contiguous() and self._num_bytes <= MAX_DEFERRED_BYTES
        if may_defer and (work := self._group.defer_all_reduce(part)):
            self._transport.sent_bytes += part.nbytes
            self._works.append((_InPlace(work, part, part), part))
        else:
            self._works.append((self._transport.start_all_reduce(part), part))

    def finish(self) -> list[Tensor]:
        """Wait for the sums in the order of `add`, or raise Aborted if one fails."""
        now_s = time.perf_counter()
        # An active wait never uses more CPU time than the computation before it.
        active_s = min(now_s - self._began_s, self._max_active_s)
        self._group.run_deferred(partial(self._await_peer, now_s + active_s))
        for work, _ in self._works:
            self._transport.wait(work)
        return [part for _, part in self._works]

    def _await_peer(self, active_until_s: float, connection: socket.socket) -> None:
        has_arrived = partial(multiprocessing.connection.wait, [connection])
        wait_actively(partial(has_arrived, 0), active_until_s - time.perf_counter())
        while not has_arrived(INBOX_POLL_S):
            if self._inbox.has_urgent():
                raise PeerLost("the membership has changed")


def _start_on_gpus(group: NcclGroup, vector_N: Tensor) -> _OnGpus:
    """Start a sum. Only the wait reports a failure, because a script's backward pass calls this."""
    try:
        return _OnGpus(None if group.failure else group.allreduce([vector_N]), group)
    except RuntimeError as error:
        group.abort(error)
        return _OnGpus(None, group)


def _participants(members: tuple[str, ...], among: tuple[str, ...]) -> tuple[str, ...]:
    """Return all agents, or only those in `among`."""
    return tuple(m for m in members if m in among) if among else members


def _in_main_memory(tensor: Tensor) -> Tensor:
    return start_copy_to_host(tensor).wait()


def await_work(work: Future[Any], inbox: Inbox) -> None:
    """Wait for an operation, and raise Aborted if it fails or an urgent message arrives first."""
    if not work.done():
        work.add_done_callback(lambda _: inbox.notify())
        if not inbox.wait(work.done):
            raise Aborted("the membership has changed")
    call_or_abort(work.result)


def call_or_abort(call: Callable[[], Any]) -> Any:
    """Return a call's result, or raise Aborted if a link or torch reports a lost peer."""
    try:
        return call()
    except PeerSilent as error:
        raise PeerUnreachable(error.peer) from error
    except (OSError, RuntimeError) as error:
        raise Aborted(f"an agent has left: {str(error).splitlines()[0]:.120}") from error


def _in_thread(call: Callable[[], object], inbox: Inbox) -> Work:
    """Start a blocking call, which may be abandoned, and wake the inbox when it has ended."""
    work: Work = Future()

    def run() -> None:
        try:
            call()
            work.set_result(None)
        except Exception as error:
            work.set_exception(error)
        inbox.notify()

    threading.Thread(target=run, daemon=True).start()
    return work
