"""The connections of one group, and the life of its operations from start to failure or exit."""

from __future__ import annotations

import copy
import functools
import os
import secrets
import sys
from collections.abc import Callable
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_collectives import Collectives, MismatchError
from coterie.cluster.transport.data.peer_group import PeerGroup
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_mailbox import Mailbox
from coterie.scripts.ranks.backend.staging import Staging
from coterie.scripts.ranks.backend.work import CoterieWork

REMEDIES = {
    MismatchError: "Make all ranks call matching operations in the same order.",
    TimeoutError: "Check that every rank makes this call, or increase the group's `timeout`.",
    OSError: "Another rank has failed, exited or lost its network. Check that rank's output.",
}


class Session:
    """Connects to the other ranks of a group. After one failure, all operations fail."""

    def __init__(
        self, links: PeerLinks, store: Any, rank: int, size: int, timeout: timedelta
    ) -> None:
        self.rank = rank
        self.size = size
        self.timeout_s = timeout.total_seconds()
        name, contacts = self._meet(links.contact, store, timeout)
        by_name = {f"rank {j}": contact for j, contact in enumerate(contacts)}
        self._peers = PeerGroup(PeerChannel(links, name, by_name, f"rank {rank}"))
        self._await_connections(links, contacts)
        self.collectives = Collectives(self._peers.channel)
        self.mailbox = Mailbox(self._peers)
        self.recorded: list[CoterieWork] | None = None  # collects new operations if it is a list
        self._pid = os.getpid()
        self._failure: Exception | None = None
        self._sends: set[Future[int]] = set()
        self._unfinished: dict[CoterieWork, Staging] = {}

    def stage(self) -> Staging:
        """Return the staging for a new operation."""
        return Staging(self._settle)

    def start(
        self, call: str, staging: Staging, run: Callable[[], object], opts: Any
    ) -> CoterieWork:
        """Run a collective in the background, after all earlier ones."""
        if self._peers.is_own_thread or os.getpid() != self._pid:
            raise dist.DistBackendError(
                f"{call} was called in a background callback or in a forked process. Call it from "
                "the training loop."
            )
        own_s = opts.timeout.total_seconds() if hasattr(opts, "timeout") else 0.0
        timeout_s = own_s if own_s > 0 else self.timeout_s

        def transfer() -> None:
            self._peers.channel.timeout_s = timeout_s
            with torch.inference_mode():  # Only this mode may write to every kind of tensor.
                run()

        work = self._work(call, running := self._peers.start(transfer), staging, None)
        if staging.is_thread_safe:
            self._unfinished[work] = staging
            running.add_done_callback(lambda _: self._unfinished.pop(work))
        else:
            work.wait()
        return work

    def send(self, peer: int, tensor: torch.Tensor, tag: int) -> CoterieWork:
        """Start sending a tensor to one rank."""
        staging = self.stage()
        self._sends.add(transfer := self.mailbox.send(peer, staging.read(tensor), tag))
        transfer.add_done_callback(self._sends.discard)
        return self._work(f"send(dst={peer}, tag={tag})", transfer, staging, self.timeout_s)

    def receive(self, peer: int | None, tensor: torch.Tensor, tag: int) -> CoterieWork:
        """Start receiving a tensor from one rank, or from any rank if `peer` is None."""
        staging = self.stage()
        transfer = self.mailbox.receive(peer, staging.write(tensor), tag)
        return self._work(f"recv(src={peer}, tag={tag})", transfer, staging, self.timeout_s)

    def fail(self, call: str, error: Exception) -> Exception:
        """Close the group, and return an exception for its first failure."""
        remedy = next((text for kind, text in REMEDIES.items() if isinstance(error, kind)), "")
        # The ranks are restarted after a DistError, which cannot cure a mistake of the script.
        error_type = dist.DistBackendError if isinstance(error, OSError) else RuntimeError
        self._failure = self._failure or error_type(f"{call} failed: {error}. {remedy}".strip())
        self._peers.close()
        return copy.copy(self._failure)

    def close(self, aborts: bool = False) -> None:
        """Disconnect. Unless the script is failing, first finish what other ranks may wait for."""
        if os.getpid() != self._pid:  # A forked process shares the connections with its parent.
            return
        try:
            if not (aborts or sys.exception() or hasattr(sys, "last_value")):
                wait([self._peers.start(lambda: None)])
                wait(self._sends.copy(), self.timeout_s)
                self._peers.channel.links.flush(self._peers.channel.contacts)
        finally:
            self._failure = self._failure or RuntimeError(
                "The process group was destroyed. Create a new one."
            )
            self._peers.close()
            self._peers.join()

    def _settle(self, tensor: torch.Tensor) -> None:
        # With NCCL, a script may pass the output of one collective to the next without waiting.
        for work, staging in self._unfinished.copy().items():
            if staging.writes_to(tensor):
                work.wait()

    def _meet(self, contact: str, store: Any, timeout: timedelta) -> tuple[str, list[str]]:
        """Return a new name for the group, and the contacts of its ranks."""
        use = store.add(f"uses/{self.rank}", 1)  # A destroyed group may have had the same name.
        keys = [f"contact/{use}/{rank}" for rank in range(self.size)]
        store.set(keys[self.rank], f"{secrets.token_hex(8)} {contact}")
        try:
            store.wait(keys, timeout)
        except dist.DistStoreError:
            missing = [rank for rank, key in enumerate(keys) if not store.check([key])]
            raise dist.DistStoreError(
                f"The ranks {missing} did not join a new process group. {REMEDIES[TimeoutError]}"
            ) from None
        rows = [value.decode().split() for value in store.multi_get(keys)]
        return rows[0][0], [row[1] for row in rows]

    def _await_connections(self, links: PeerLinks, contacts: list[str]) -> None:
        peers = (j for j in range(self.size) if j != self.rank)
        echoes = {
            j: links.echo(contacts[j], 0) for j in peers if not links.is_connected(contacts[j])
        }
        if missing := [j for j, echo in echoes.items() if echo.exception()]:
            self._peers.close()
            raise dist.DistNetworkError(
                f"Rank {self.rank} could not connect to the ranks {missing}. Allow TCP connections "
                "between all machines, or use `me.prepare` in place of `torch.distributed`."
            )

    def _work(
        self, call: str, transfer: Future[Any], staging: Staging, timeout_s: float | None
    ) -> CoterieWork:
        work = CoterieWork(transfer, staging, functools.partial(self.fail, call), timeout_s)
        if self.recorded is not None:
            self.recorded.append(work)
        return work
