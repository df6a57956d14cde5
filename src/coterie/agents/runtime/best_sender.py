"""Sends weights that may be the run's best, in the background: of those that wait, the newest."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping

from torch import Tensor

from coterie.runs.best_weights import BEST_FILE, BestScore
from coterie.runs.file_data import FileData, copy_parts
from coterie.training.serialization import tensor_parts
from coterie.transport.control.file_chunks import split_file
from coterie.transport.control.messages import StateChunk
from coterie.transport.control.state_messages import CHUNK_BYTES

MAX_WAIT_S = 600.0  # at the end of a script, for a slow link


class BestSender:
    """The weights that wait to be sent.

    >>> import torch
    >>> sender, score = BestSender(), BestScore("f1", 0.9, False, {"f1": 0.9}, 1, 1.0)
    >>> sender.offer(7, {"w": torch.ones(2)}, score), sender.offer(9, {"w": torch.ones(2)}, score)
    (True, False)
    >>> [chunk.ticket for chunk in sender.messages()]
    [9]
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._waiting: tuple[int, FileData] | None = None
        self._is_sending = False

    def offer(
        self,
        ticket: int,
        weights: Mapping[str, Tensor],
        score: BestScore,
        metadata: Mapping[str, str] | None = None,
    ) -> bool:
        """Send a copy of weights; true if nothing sends `messages` yet, so that somebody has to."""
        data = copy_parts(tensor_parts(weights, {**score.to_metadata(), **(metadata or {})}))
        with self._changed:
            self._waiting = ticket, data
            was_sending, self._is_sending = self._is_sending, True
        return not was_sending

    def messages(self, chunk_bytes: int = CHUNK_BYTES) -> Iterator[StateChunk]:
        """The weights in chunks, until none wait."""
        while (waiting := self._take()) is not None:
            ticket, data = waiting
            yield from split_file(ticket, BEST_FILE, data, chunk_bytes=chunk_bytes)

    def wait(self) -> None:
        """Wait until all is sent, before the process ends."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_sending, MAX_WAIT_S)

    def _take(self) -> tuple[int, FileData] | None:
        with self._changed:
            waiting, self._waiting = self._waiting, None
            self._is_sending = waiting is not None
            self._changed.notify_all()
        return waiting
