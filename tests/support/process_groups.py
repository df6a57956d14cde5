"""Forms process groups of peers in threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.messages import Membership
from coterie.cluster.transport.data.process_group import PeerToPeerTransport

DEADLINE_S = 60.0  # bounds a test that hangs; none waits for it otherwise
HERE = "127.0.0.1"
NEWS = Membership(version=9, members=("ann",), at_once=True)


class ObservedInbox(Inbox):
    """An inbox that reports when a thread waits."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waiting = threading.Event()

    def wait(self, done: Callable[[], bool], timeout_s: float | None = None) -> bool:
        self.is_waiting.set()
        return super().wait(done, timeout_s)


class Peer:
    """A member with its transport, inbox and thread."""

    def __init__(self, address: str = HERE, name: str = "", encrypts: bool = True) -> None:
        self.name = name
        self.inbox = ObservedInbox()
        self.transport = PeerToPeerTransport(address, self.inbox, encrypts)
        self._thread = ThreadPoolExecutor(1)

    def begin(self, act: Callable[..., Any], *args: Any) -> Future[Any]:
        """Call a function in the member's thread."""
        self.inbox.is_waiting.clear()
        return self._thread.submit(act, *args)

    def begin_and_wait(self, act: Callable[..., Any], *args: Any) -> Future[Any]:
        """Call a function in the member's thread, and return once it waits for others."""
        begun = self.begin(act, *args)
        assert self.inbox.is_waiting.wait(DEADLINE_S)
        return begun

    def close(self) -> None:
        self.inbox.put(NEWS)  # ends calls that a failed test left behind
        self._thread.shutdown()
        self.transport.close(delivers=False)


def results(begun: Sequence[Future[Any]]) -> list[Any]:
    return [future.result(DEADLINE_S) for future in begun]


def form(peers: Sequence[Peer], number: int = 1, missing: Sequence[Peer] = ()) -> None:
    members = tuple(peer.name for peer in (*peers, *missing))
    contacts = tuple(peer.transport.contact for peer in (*peers, *missing))
    for peer in peers:
        peer.transport.form(number, members, peer.name, contacts)
