"""Sends candidates for the run's best weights in the background, always the newest one."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping

from torch import Tensor

from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import CHUNK_BYTES, StateChunk
from coterie.rounds.agents.runtime.file_sender import FileCopy, FileSender
from coterie.runs.checkpoints.best_weights import BEST_FILE, BestScore
from coterie.training.serialization import tensor_parts

MAX_WAIT_S = 600.0  # at the end of a script, for a slow link


class BestSender:
    """Holds the weights that are waiting to be sent.

    >>> import torch
    >>> sender, score = BestSender(FileSender()), BestScore("f1", 0.9, False, {"f1": 0.9}, 1, 1.0)
    >>> for ticket in (7, 9):
    ...     sender.hold(ticket, {"w": torch.ones(2)}, score)
    ...     sender.release()
    True
    False
    >>> sender.hold(11, {"w": torch.ones(2)}, score)
    >>> [chunk.ticket for chunk in sender.messages()], sender.release(), sender.release()
    ([9], True, False)
    """

    def __init__(self, files: FileSender) -> None:
        self._files = files
        self.chunk_bytes = CHUNK_BYTES
        self._changed = threading.Condition()
        self._held: tuple[int, FileCopy] | None = None
        self._waiting: tuple[int, FileCopy] | None = None
        self._is_sending = False

    def hold(
        self,
        ticket: int,
        weights: Mapping[str, Tensor],
        score: BestScore,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        """Keep a copy of the weights in place of earlier ones, until `release` is called."""
        parts = tensor_parts(weights, {**score.to_metadata(), **(metadata or {})})
        if self._held is not None:
            self._held[1].discard()
        self._held = ticket, self._files.copy({BEST_FILE: parts})[0]

    def release(self) -> bool:
        """Queue any held weights, and return whether the caller must start sending `messages`."""
        if self._held is None:
            return False
        with self._changed:
            if self._waiting is not None:
                self._waiting[1].discard()
            self._waiting, self._held = self._held, None
            was_sending, self._is_sending = self._is_sending, True
        return not was_sending

    def messages(self) -> Iterator[StateChunk | FileOffer]:
        """Yield the messages that send the queued weights, until none are left."""
        while (waiting := self._take()) is not None:
            ticket, copy = waiting
            yield from self._files.messages(copy, ticket, self.chunk_bytes)

    def wait(self) -> None:
        """Wait until everything is sent. Call it before the process ends."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_sending, MAX_WAIT_S)
        self._files.wait()

    def _take(self) -> tuple[int, FileCopy] | None:
        with self._changed:
            waiting, self._waiting = self._waiting, None
            self._is_sending = waiting is not None
            self._changed.notify_all()
        return waiting
