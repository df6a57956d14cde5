"""The peer-to-peer transport: process groups that are rebuilt when the membership changes.

Tensors travel through main memory, except that NCCL sums them if each agent has its own GPU. No
call has a time limit. Calls wait on the agent's inbox instead, so the coordinator can interrupt
them when an agent dies, even if the operating system has not noticed. The shape suffix N stands for
the values of a vector.

A time limit would be wrong, because a large model may take hours over a slow link, and an agent may
compute for a long time before it takes part. The kernel closes connections to silent machines.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.errors import Aborted
from coterie.machine.addresses import peer_endpoint
from coterie.transport.control.channel import Inbox
from coterie.transport.data import nccl
from coterie.transport.data.address_store import AddressStore, AddressStoreServer
from coterie.transport.data.nccl import NcclGroup, NcclWork, c10d, have_own_gpus
from coterie.transport.data.peer_group import PeerGroup, Work
from coterie.transport.data.peer_mesh import CONNECT_TIMEOUT_S, Contact, MeshListener

GATHER_POLL_S = 1.0  # after which an abandoned wait for agents ends


class PeerToPeerTransport:
    """Collective operations among the agents of one group, interruptible by an urgent message.

    `address` is the interface on which other agents reach this one; nothing listens elsewhere.
    `encrypts` is whether traffic to other machines is encrypted.
    """

    def __init__(
        self, address: str, inbox: Inbox, encrypts: bool = True, coordinator_host: str = ""
    ) -> None:
        self._address, self._inbox = address, inbox
        self._builder = GroupBuilder(address, inbox, encrypts, coordinator_host)
        self.store_endpoint = AddressStoreServer(address).endpoint
        self._membership: _Membership | None = None
        self._groups: dict[tuple[str, ...], PeerGroup] = {}  # by agents
        self._nccl_groups: dict[tuple[str, ...], NcclGroup | None] = {}  # None: they cannot use it
        self._can_use_nccl = c10d.is_nccl_available()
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
        nccl_group = self._nccl_group(vector_N, among) if vector_N.is_cuda else None
        self.sent_bytes += vector_N.nbytes
        if nccl_group is not None:
            return call_or_abort(lambda: nccl_group.allreduce([vector_N]))
        buffer_N = _in_main_memory(vector_N)
        return _InPlace(self._group(among).all_reduce(buffer_N), buffer_N, vector_N)

    def stream_all_reduce(self) -> AllReduceStream:
        """Return a stream that starts several sums one by one and waits for all at the end."""
        self._require_membership()
        return AllReduceStream(self)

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
        """Send a vector to one agent."""
        await_work(self._start_send(peer, vector_N), self._inbox)

    def receive(self, peer: str, into_N: Tensor) -> Tensor:
        """Receive a vector of known length from one agent, in place."""
        buffer_N = _in_main_memory(into_N)
        self.wait(_InPlace(self._group(()).receive(self._rank(peer), buffer_N), buffer_N, into_N))
        return into_N

    def wait(self, work: NcclWork | _InPlace) -> None:
        """Wait for a collective operation that was started, or raise Aborted if it fails."""
        if isinstance(work, _InPlace):
            await_work(work.work, self._inbox)
            if work.buffer is not work.target:
                work.target.detach().copy_(work.buffer.detach())
        elif not work.done.query():
            call_interruptibly(work.done.synchronize, self._inbox, "the membership has changed")

    def leave(self) -> None:
        """Close the groups, which aborts the agents that still wait for this one."""
        for nccl_group in filter(None, self._nccl_groups.values()):
            nccl_group.abort()
        self._nccl_groups = {}
        groups, self._groups, self._membership = list(self._groups.values()), {}, None
        for group in groups:
            group.close()

    def _start_send(self, peer: str, vector_N: Tensor) -> Work:
        self.sent_bytes += vector_N.nbytes
        return self._group(()).send(self._rank(peer), _in_main_memory(vector_N))

    def _exchange(
        self, outgoing: list[Tensor], among: tuple[str, ...], device: torch.device
    ) -> list[Tensor]:
        group = self._group(among)
        incoming = [torch.empty_like(outgoing[group.rank]) for _ in outgoing]
        await_work(group.all_to_all(outgoing, incoming), self._inbox)
        return [part.to(device) for part in incoming]

    def _require_membership(self) -> _Membership:
        if self._membership is None:
            raise Aborted("there is no group")
        return self._membership

    def _rank(self, member: str) -> int:
        return self._require_membership().members.index(member)

    def _group(self, among: tuple[str, ...]) -> PeerGroup:
        """Return the group of all agents or of those in `among`, and build it on first use."""
        prefix, members, me, store_endpoint, _ = self._require_membership()
        participants = _participants(members, among)
        groups = self._groups  # An abandoned thread must not add to a later membership.
        if participants not in groups:
            groups[participants] = self._builder.build(
                store_endpoint,
                "/".join((prefix, *participants)),
                participants,
                me,
                f"the group of {', '.join(participants)} was not formed",
            )
        return groups[participants]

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


class _InPlace(NamedTuple):
    """An operation on a buffer in main memory, whose result belongs in `target`."""

    work: Work
    buffer: Tensor
    target: Tensor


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


def _in_main_memory(tensor: Tensor) -> Tensor:
    return tensor.cpu().contiguous()


def await_work(work: Work, inbox: Inbox) -> None:
    """Wait for an operation, and raise Aborted if it fails or an urgent message arrives first."""
    if not work.done():
        work.add_done_callback(lambda _: inbox.notify())
        if not inbox.wait(work.done):
            raise Aborted("the membership has changed")
    call_or_abort(work.result)


class GroupBuilder:
    """Builds process groups, and keeps the connections to their address stores.

    `address` is the interface on which other agents reach this one.
    """

    def __init__(
        self, address: str, inbox: Inbox, encrypts: bool = True, coordinator_host: str = ""
    ) -> None:
        self._address, self._inbox, self._encrypts = address, inbox, encrypts
        self._coordinator_host = coordinator_host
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
        target = peer_endpoint(endpoint, self._coordinator_host)
        store = AddressStore(target, timedelta(seconds=CONNECT_TIMEOUT_S))
        self._opened_stores.append(store)
        return store

    def build(
        self, endpoint: str, prefix: str, members: tuple[str, ...], me: str, abort_reason: str
    ) -> PeerGroup:
        """Build a group whose agents meet in a store under `prefix`, or raise Aborted."""

        def interruptibly(call: Callable[[], Any]) -> Any:
            return call_interruptibly(call, self._inbox, abort_reason)

        rank, keys = members.index(me), [f"{prefix}/contact/{name}" for name in members]
        listener = call_or_abort(
            lambda: MeshListener(self._address, self._encrypts, self._coordinator_host)
        )

        def connect() -> PeerGroup:
            contacts = [Contact.model_validate_json(store.get(key)) for key in keys]
            return PeerGroup(rank, len(members), listener.connect(contacts, rank))

        with closing(listener), self._connected(endpoint, abort_reason) as store:
            interruptibly(lambda: store.set(keys[rank], listener.contact.model_dump_json()))
            while not interruptibly(lambda: _are_present(store, keys)):
                continue
            group: PeerGroup = interruptibly(connect)
            return group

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


def _are_present(store: Any, keys: list[str]) -> bool:
    """Return whether all agents have arrived to form the group. Some may still be computing."""
    try:
        store.wait(keys, timedelta(seconds=GATHER_POLL_S))
    except c10d.DistStoreError:
        return False
    return True


def call_or_abort(call: Callable[[], Any]) -> Any:
    """Return a call's result, or raise Aborted if a socket or torch reports a lost peer."""
    try:
        return call()
    except (OSError, RuntimeError) as error:
        raise Aborted(f"an agent has left: {str(error).splitlines()[0]:.120}") from error


def call_interruptibly(
    call: Callable[[], Any], inbox: Inbox, abort_reason: str, timeout_s: float | None = None
) -> Any:
    """Run a blocking call in a thread, and return its result.

    Raises Aborted if an urgent message arrives first, or after the time-out. The call then
    continues in its thread until a connection closes.
    """
    results: list[tuple[Any, Exception | None]] = []

    def run() -> None:
        try:
            results.append((call_or_abort(call), None))
        except Exception as error:  # raised in the caller's thread
            results.append((None, error))
        inbox.notify()

    threading.Thread(target=run, daemon=True).start()
    if not inbox.wait(lambda: bool(results), timeout_s):
        raise Aborted(abort_reason)
    value, error = results[0]
    if error is not None:
        raise error
    return value
