"""Builds Gloo process groups, and lets urgent messages interrupt waiting for their calls.

No call has a time limit: the coordinator interrupts those that wait for a member that has failed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from coterie.errors import Aborted
from coterie.machine.torch_internals import gloo_group
from coterie.transport.control.channel import Inbox
from coterie.transport.data.address_store import AddressStore
from coterie.transport.data.silent_connections import closed_when_silent

CONNECT_TIMEOUT_S = 60.0  # between members that are all present
GATHER_POLL_S = 1.0  # after which an abandoned wait for members ends
NO_LIMIT = timedelta(days=365)
c10d: Any = dist  # torch has no types for the stores and groups used here


class CallAbandoned(Aborted):
    """The caller stopped waiting; the call continues in its thread until a connection closes."""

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
        """A group whose members find each other in a store by `prefix`; raises Aborted."""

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
        """Call a function that connects members by a store; raises Aborted after the time-out."""
        with self._connected(endpoint, abort_reason) as store:
            call_interruptibly(lambda: call(store), self._inbox, abort_reason, timeout_s)

    @contextmanager
    def _connected(self, endpoint: str, abort_reason: str) -> Iterator[Any]:
        """A connection to a store, which is used again only if no call on it was abandoned."""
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
    """Whether all members have come to form a group; some may compute for long before."""
    try:
        store.wait([f"present/{name}" for name in members], timedelta(seconds=GATHER_POLL_S))
    except c10d.DistStoreError:
        return False
    return True


def call_or_abort(call: Callable[[], Any]) -> Any:
    """The result of a call; raises Aborted for RuntimeError, by which torch reports lost peers."""
    try:
        return call()
    except RuntimeError as error:
        raise Aborted(f"a member has left: {str(error).splitlines()[0]:.120}") from error


def call_interruptibly(
    call: Callable[[], Any], inbox: Inbox, abort_reason: str, timeout_s: float | None = None
) -> Any:
    """The result of a blocking call, made in a thread.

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
