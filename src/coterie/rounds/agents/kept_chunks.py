"""Tells the coordinator which of the chunks that an agent keeps have arrived at its machine."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from coterie.cluster.transport.control.messages import ChunksHeld
from coterie.leases import chunk_spans
from coterie.training.sample_order import SampleOrder

POLL_S = 0.1
REPEAT_S = 2.0  # A coordinator that was restarted has forgotten the last message.


class ChunkWatch:
    """Watches the cache on a thread, because a round may last longer than the transfer.

    Args:
        order: The learner's sample order.
        anchor_epoch: The epoch that defines the chunks.
        holds: Returns whether the training samples with these indices are on this machine.
        send: Sends a message to the coordinator.
    """

    def __init__(
        self,
        order: SampleOrder,
        anchor_epoch: int,
        holds: Callable[[Sequence[int]], bool],
        send: Callable[[ChunksHeld], None],
    ) -> None:
        self.anchor_epoch = anchor_epoch
        self.wanted: tuple[int, ...] = ()  # in the order in which they are fetched
        self._spans = chunk_spans(order.num_train, order.seed, anchor_epoch, anchor_epoch)
        self._samples = order.order(anchor_epoch)
        self._holds = holds
        self._send = send
        self._held: frozenset[int] = frozenset()
        self._is_closed = threading.Event()
        threading.Thread(target=self._run, name="chunks", daemon=True).start()

    def close(self) -> None:
        """End the thread."""
        self._is_closed.set()

    def missing(self) -> Iterator[tuple[int, list[int]]]:
        """Yield each wanted chunk that has not arrived, with the indices of its samples."""
        for chunk in self.wanted:
            if chunk not in self._held:
                yield chunk, self._samples[slice(*self._spans[chunk])].tolist()

    def _run(self) -> None:
        sent_s = -math.inf
        while not self._is_closed.wait(POLL_S):
            before = self._held
            for chunk, indices in self.missing():
                if not self._holds(indices):
                    break
                self._held |= {chunk}
            if self._held != before or time.monotonic() > sent_s + REPEAT_S:
                sent_s = time.monotonic()
                self._send(ChunksHeld(chunks=tuple(sorted(self._held))))
