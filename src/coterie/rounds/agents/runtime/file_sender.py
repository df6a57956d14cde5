"""Copies an agent's files, and hands them to the coordinator while training continues.

A small file is sent whole. A local agent writes a large file into the run folder. Any other agent
offers the digests of its pieces, and uploads only the pieces that the coordinator requests.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue

from coterie.cluster.transport.control import file_offers
from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.file_offers import FileOffer, OfferClosed, PieceRequest
from coterie.cluster.transport.control.messages import CHUNK_BYTES, RunFailed, StateChunk, Stop
from coterie.runs.checkpoints.file_data import Parts, SeekableData, copy_to_disk, copy_to_memory
from coterie.runs.checkpoints.pieces import piece_spans
from coterie.runs.checkpoints.staged_files import StagedFile, stage

REQUEST_TIMEOUT_S = 120.0  # An agent that leaves waits this long for the next request of a piece.

PIECES_PER_MESSAGE = 128  # A slow link must be able to send heartbeats between two messages.


@dataclass
class FileCopy:
    """A copy of a file, which training no longer changes."""

    file: str
    token: str
    data: SeekableData
    spans: list[range]  # of its pieces
    offers: list[FileOffer] = field(default_factory=list)

    def discard(self) -> None:
        """Delete a copy that will not be sent."""
        if isinstance(self.data, StagedFile):
            self.data.path.unlink(missing_ok=True)


class FileSender:
    """Holds the copies that an agent has offered. Only a local agent has a `staging_folder`."""

    def __init__(self, staging_folder: Path | None = None) -> None:
        self.staging_folder = staging_folder
        self._offered: dict[str, FileCopy] = {}  # by token
        self._changed = threading.Condition()
        self._requests: SimpleQueue[PieceRequest | OfferClosed | None] = SimpleQueue()
        self._is_closed = False

    def copy(self, files: Mapping[str, Parts]) -> list[FileCopy]:
        """Copy files in memory, or to disk if memory is short. Training pauses only for this."""
        in_memory = copy_to_memory(files)
        copies = []
        for file, parts in files.items():
            token = secrets.token_hex(16)
            data = in_memory[file] if in_memory else self._stage(token, parts)
            spans = piece_spans(map(len, parts))
            copies.append(FileCopy(file, token, data or copy_to_disk(parts), spans))
        return copies

    def messages(
        self,
        copy: FileCopy,
        ticket: int,
        chunk_bytes: int = CHUNK_BYTES,
        group_version: int = 0,
        lists_pieces: bool = False,
    ) -> Iterator[StateChunk | FileOffer]:
        """Yield the messages that send or offer a copy. See `SendState` for the arguments."""
        data = copy.data
        if len(data) < file_offers.MIN_OFFERED_BYTES:
            if copy.file != file_offers.SPARE_FILE:
                yield from split_file(ticket, copy.file, data, chunk_bytes=chunk_bytes)
            return
        is_staged = isinstance(data, StagedFile)
        if not is_staged and self.staging_folder is not None:
            is_staged = stage(self.staging_folder, copy.token, data.blocks()) is not None
        spans = copy.spans if lists_pieces or not is_staged else []
        pieces = [(hashlib.sha256(data.read(span)).hexdigest(), len(span)) for span in spans]
        copy.offers = [
            FileOffer(
                token=copy.token,
                file=copy.file,
                ticket=ticket,
                group_version=group_version,
                is_staged=is_staged,
                num_pieces=len(pieces),
                first_index=start,
                pieces=tuple(pieces[start : start + PIECES_PER_MESSAGE]),
            )
            for start in range(0, max(1, len(pieces)), PIECES_PER_MESSAGE)
        ]
        if not is_staged:
            self._offered[copy.token] = copy
        yield from copy.offers

    def whole_file(self, file: str, parts: Parts, ticket: int) -> list[StateChunk | FileOffer]:
        """Return messages that deliver a file without waiting for requests."""
        if self._stage(token := secrets.token_hex(16), parts):
            return [FileOffer(token=token, file=file, ticket=ticket, is_staged=True)]
        return [*split_file(ticket, file, *parts)]

    def open_offers(self) -> list[FileOffer]:
        """Return the offers that are not closed, which a failure may have kept from arriving."""
        return [offer for copy in list(self._offered.values()) for offer in copy.offers]

    def respond(self, request: PieceRequest | OfferClosed) -> Iterator[StateChunk]:
        """Yield the requested pieces, or free a copy."""
        if isinstance(request, OfferClosed):
            self._offered.pop(request.token, None)
        else:
            copy = self._offered.get(request.token)
            pieces = [copy.data.read(copy.spans[at]) for at in request.indices] if copy else []
            file = request.response_file
            yield from split_file(0, file, *pieces, chunk_bytes=request.chunk_bytes)
        with self._changed:
            self._changed.notify_all()

    def serve(self, client: ControlClient, name: str) -> None:
        """Respond to requests in a thread, because the worker may be computing."""

        def respond_to_all() -> None:
            try:
                while (request := self._requests.get()) is not None:
                    for chunk in self.respond(request):
                        client.send_and_wait(chunk)
            except Exception as error:  # Nobody waits for this thread.
                client.send(RunFailed(reason=f"{name}: {error}"))

        client.intercept = self._intercept
        threading.Thread(target=respond_to_all, name="uploads", daemon=True).start()

    def wait(self) -> None:
        """Wait until all offers are closed, or until the coordinator has stopped requesting."""
        with self._changed:
            while self._offered and not self._is_closed:
                if not self._changed.wait(REQUEST_TIMEOUT_S):
                    return

    def close(self) -> None:
        """Stop responding, and free all copies."""
        self._requests.put(None)
        with self._changed:
            self._is_closed = True
            self._offered.clear()
            self._changed.notify_all()

    def _intercept(self, message: object) -> bool:
        if isinstance(message, PieceRequest | OfferClosed):
            self._requests.put(message)
            return True
        if isinstance(message, Stop) and message.at_once:
            self.close()
        return False

    def _stage(self, token: str, parts: Parts) -> StagedFile | None:
        if self.staging_folder is None or sum(map(len, parts)) < file_offers.MIN_OFFERED_BYTES:
            return None
        return stage(self.staging_folder, token, parts)
