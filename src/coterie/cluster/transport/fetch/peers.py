"""Passes a download on from one joined machine to the next, so that the run sends it only once.

The run gives each machine the address and the key of the one that asked before it. A machine serves
each block as soon as it has verified it, so the whole chain receives the files at the same time.
Like the port for its updates, its port is open only on the interface that leads to the run.
"""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from ipaddress import ip_address
from pathlib import Path

import zmq

from coterie.cluster.transport.connection.locator import Locator, current_endpoint
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.download import Block, partial_file, request_ahead
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BLOCK_BYTES, FileInfo
from coterie.cluster.transport.fetch.messages import MODEL_BLOCKS, MODEL_HOLDERS, ChainPlace, Holder
from coterie.errors import CoterieError
from coterie.machine.host.identity import machine_id
from coterie.machine.network.addresses import (
    address_towards,
    dialable_host,
    format_host_port,
    is_loopback,
    split_host_port,
)

CONNECT_S = 2.0
# A holder may take this many times as long for a block as the run does. Any more time is its lag.
MAX_SLOWDOWN = 3.0
MAX_BLOCK_S = 30.0  # The time that the run took may include an outage.
MAX_LAG_S = 3.0
# A bad holder delays all machines behind it. The nearest gives up first, and then serves the rest.
LAG_PER_POSITION_S = 1.0
MAX_POSITION = 8
TIMED_EVERY = 64  # One of this many blocks comes from the run, to measure the run's speed.


class ModelChain:
    """Receives a model's blocks from the previous machine, and serves them until it is closed."""

    def __init__(self, run: FetchClient, folder: Path, files: Mapping[str, FileInfo]) -> None:
        self._run = run
        self._folder = folder  # Its name is the digest of the listing.
        self._blocks: dict[bytes, Block] = {}
        for name, info in files.items():
            for number, sha256 in enumerate(info.blocks):
                block = Block(name, number, info.block_bytes(number), sha256)
                self._blocks.setdefault(sha256.encode(), block)
        self._missing = set[Block]()
        self._changed = threading.Condition()
        self._is_closed = False
        self._run_block_s = 0.0
        self._broker: FetchBroker | None = None

    def receive(self, blocks: Sequence[Block]) -> Iterator[bytes]:
        """Yield the missing blocks in order, and stop early if the run has to send the rest."""
        self._missing = set(blocks)
        place = self._join()
        if not blocks or (holder := place.previous) is None:
            return
        max_lag_s = MAX_LAG_S + LAG_PER_POSITION_S * min(place.position, MAX_POSITION)
        try:
            with closing(_connect(holder, self._run.name)) as client:
                yield from self._receive_from(client, blocks, max_lag_s)
        except CoterieError, OSError, zmq.ZMQError:
            sys.stderr.write(
                f"The machine at {holder.host} is too slow or cannot pass on the model, so the "
                "first machine sends the rest.\n"
            )

    def mark_stored(self, block: Block) -> None:
        """Start serving a block that has been verified and written."""
        with self._changed:
            self._missing.discard(block)
            self._changed.notify_all()

    def close(self) -> None:
        """Stop serving."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        if self._broker is not None:
            self._broker.close()

    def _join(self) -> ChainPlace:
        with suppress(CoterieError, OSError, ValueError, zmq.ZMQError):
            host = dialable_host(address_towards(current_endpoint(self._run.endpoint)))
            keys = CoordinatorKeys.make()
            admission = Admission(frozenset(), own_key=keys.join_key.agent_public)
            with self._changed:
                if self._is_closed:  # Nothing would close the port.
                    return ChainPlace()
                self._broker = FetchBroker(host, keys, admission)
            self._broker.provide(MODEL_BLOCKS, self._respond)
            own = Holder(
                model=self._folder.name,
                host=ip_address(host),
                port=split_host_port(self._broker.address)[1],
                key=keys.join_key.text(),
                only_for=machine_id() if is_loopback(host) else "",
            )
            response = self._run.request(MODEL_HOLDERS, own.encode(), CONNECT_S)
            return ChainPlace.decode(response.result())
        return ChainPlace()

    def _receive_from(
        self, holder: FetchClient, blocks: Sequence[Block], max_lag_s: float
    ) -> Iterator[bytes]:
        whole = (block for block in blocks if block.num_bytes == BLOCK_BYTES)
        timed = set(itertools.islice(whole, 0, None, TIMED_EVERY))

        def request(block: Block) -> Future[bytes]:
            if block in timed:
                return self._time_run(block)
            return holder.request(MODEL_BLOCKS, block.sha256.encode(), CONNECT_S)

        lag_s = 0.0
        for block, response in zip(blocks, request_ahead(request, blocks), strict=True):
            if block not in timed:
                allowed_s = min(MAX_SLOWDOWN * self._run_block_s, MAX_BLOCK_S)
                due_s = time.monotonic() + allowed_s - lag_s
                data = response.result(due_s + max_lag_s - time.monotonic())
                lag_s = max(0.0, time.monotonic() - due_s)
                if not block.matches(data):
                    raise FetchError("The block does not match its SHA-256.")
            yield response.result()

    def _time_run(self, block: Block) -> Future[bytes]:
        began_s = time.monotonic()

        def record(_: object) -> None:
            self._run_block_s = time.monotonic() - began_s

        response = self._run.request(MODEL_BLOCKS, block.sha256.encode())
        response.add_done_callback(record)
        return response

    def _respond(self, agent: str, sha256: bytes) -> bytes:
        block = self._blocks.get(sha256)
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or block not in self._missing)
        if block is not None and not self._is_closed:
            # The download may rename the file at any moment.
            for path in (partial_file(self._folder, block.name), self._folder / block.name):
                with suppress(OSError):
                    return block.read(path)
        raise FetchError("This machine does not have the block. Request it from the run.")


def _connect(holder: Holder, name: str) -> FetchClient:
    key = JoinKey.parse(holder.key)
    endpoint = f"{format_host_port(str(holder.host), holder.port)}#{key.server_public.decode()}"
    Locator.of(endpoint, key).tell = lambda text: None  # Its messages speak of the run.
    return FetchClient(endpoint, key, name)
