"""Makes `torch.distributed` create its groups with the run's address store and backend."""

from __future__ import annotations

import atexit
import functools
import os
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, urlparse

from coterie.cluster.transport.data.address_store import AddressStore
from coterie.cluster.transport.data.nccl import c10d, interface_of
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.errors import JobError
from coterie.machine.dependencies import torch_internals
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.limits.file_limit import allow_many_connections
from coterie.machine.network.addresses import is_wildcard, local_address, peer_endpoint
from coterie.scripts.ranks.backend.choice import COTERIE, GLOO, NCCL, choose_backend
from coterie.scripts.ranks.backend.group import CoterieGroup
from coterie.scripts.ranks.backend.session import Session
from coterie.scripts.ranks.backend.work import run_callbacks_in_order
from coterie.scripts.ranks.contract import RankNetwork

LOOPBACK = "127.0.0.1"
SILENCE_S = 60.0  # All ranks restart when one is lost, so waiting out an outage is cheaper.
FAKE = "fake"  # PyTorch's backend for tracing, which does not communicate
CREATION_PARAMETERS = (  # of PyTorch's private function, whose arguments `create` reads or replaces
    *("backend", "backend_options", "device_id", "store", "timeout"),
    *("global_ranks_in_group", "group_rank", "group_size"),
)

Arguments = dict[str, Any]


def install_backend(network: RankNetwork) -> None:
    """Redirect all groups that this process creates. Nothing connects before the first one."""
    factory = _GroupFactory(network)
    allow_many_connections()
    if choose_backend(network) == COTERIE:
        c10d.Backend.register_backend(COTERIE, factory.connect, devices=factory.device_types)
        run_callbacks_in_order()
        atexit.register(factory.close)
    torch_internals.replace_rendezvous(factory.rendezvous)
    intercept = functools.partial(_intercept, handle=factory.create)
    torch_internals.wrap_group_creation(intercept, CREATION_PARAMETERS)
    initialize = _intercept(c10d.init_process_group, factory.initialize)
    c10d.init_process_group = c10d.distributed_c10d.init_process_group = initialize


def _intercept(original: Any, handle: Callable[[Any, Arguments], Any]) -> Any:
    """Wrap a function so that `handle` receives it together with its arguments by name."""

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return handle(original, signature_of(original).bind(*args, **kwargs).arguments)

    return wrapper


class _GroupFactory:
    def __init__(self, network: RankNetwork) -> None:
        self._network = network
        self._address = LOOPBACK if network.is_one_machine else network.address
        self._num_worlds = 0  # PyTorch reuses the names of groups after `destroy_process_group`.
        self._connection: AddressStore | None = None
        self._links: PeerLinks | None = None
        self._sessions: weakref.WeakSet[Session] = weakref.WeakSet()
        self.device_types = list(dict.fromkeys(("cpu", *network.device_types)))

    def initialize(self, original: Any, arguments: Arguments) -> None:
        """Replace the arguments that PyTorch would reject before it creates the default group."""
        if arguments.get("backend") != FAKE:
            self._replace_backend(arguments)
        original(**arguments)

    def rendezvous(self, url: str, **_: Any) -> Iterator[tuple[Any, int, int]]:
        """Yield the store, and the rank and world size that the script states."""
        query = dict(parse_qsl(urlparse(url).query))
        rank = query.get("rank", os.environ.get("RANK", self._network.rank))
        size = query.get("world_size", os.environ.get("WORLD_SIZE", self._network.world_size))
        yield self._store(), int(rank), int(size)

    def create(self, original: Any, arguments: Arguments) -> Any:
        """Create the default group or a subgroup."""
        if arguments["backend"] == FAKE:
            return original(**arguments)
        self._replace_backend(arguments)
        if NCCL not in arguments["backend"]:
            arguments["backend_options"] = None
        if not arguments["global_ranks_in_group"]:
            self._check_identity(arguments["group_rank"], arguments["group_size"])
            arguments["store"] = self._start_world(arguments["timeout"])
        group, store = original(**arguments)
        if isinstance(group, CoterieGroup):
            # Libraries know only PyTorch's backends, and what they do for Gloo suits ours.
            torch_internals.declare_backend(group, GLOO, self.device_types)
        return group, store

    def connect(self, store: Any, rank: int, size: int, timeout: timedelta) -> CoterieGroup:
        """Create a group of Coterie's backend."""
        network = self._network
        self._links = self._links or PeerLinks(
            self._address, network.encrypts, network.coordinator_host, SILENCE_S
        )
        self._sessions.add(session := Session(self._links, store, rank, size, timeout))
        return CoterieGroup(session, store)

    def close(self) -> None:
        """Close the groups that the script has not destroyed, and disconnect."""
        for session in list(self._sessions):
            session.close()
        if self._links is not None:
            self._links.close(delivers=False)

    def _replace_backend(self, arguments: Arguments) -> None:
        backend = choose_backend(self._network, arguments.get("backend"), c10d.is_nccl_available())
        arguments["backend"] = backend
        if NCCL not in backend:
            arguments["device_id"] = None

    def _check_identity(self, rank: int, world_size: int) -> None:
        network = self._network
        if (rank, world_size) != (network.rank, network.world_size):
            raise JobError(
                f"The script initialises `torch.distributed` as rank {rank} of {world_size}, but "
                f"this process is rank {network.rank} of {network.world_size}. Remove `rank` and "
                "`world_size` from `init_process_group`, and do not change the environment "
                "variables RANK and WORLD_SIZE."
            )

    def _start_world(self, timeout: timedelta) -> Any:
        store = self._store()
        self._num_worlds += 1
        if choose_backend(self._network) != COTERIE:
            self._bind_native_backends(store, timeout)
        return store

    def _bind_native_backends(self, store: Any, timeout: timedelta) -> None:
        network = self._network
        address = self._address
        if not network.is_one_machine:
            store.set(f"address/{network.rank}", address)
        if is_wildcard(address):  # Gloo and NCCL advertise the address on which they listen.
            keys = [f"address/{rank}" for rank in range(network.world_size)]
            store.wait(keys, timeout)
            hosts = (store.get(key).decode() for key in keys)
            address = local_address((next((h for h in hosts if not is_wildcard(h)), LOOPBACK), 9))
        torch_internals.bind_gloo(address)
        if "cuda" in network.device_types and (
            network.is_one_machine or "NCCL_SOCKET_IFNAME" not in os.environ
        ):
            os.environ["NCCL_SOCKET_IFNAME"] = f"={interface_of(address)}"

    def _store(self) -> Any:
        network = self._network
        if self._connection is None:
            endpoint = peer_endpoint(network.store_endpoint, network.coordinator_host)
            self._connection = AddressStore(endpoint)
        return c10d.PrefixStore(f"ranks/{network.attempt}/{self._num_worlds}", self._connection)
