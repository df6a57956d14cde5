"""Decides which agent uploads which piece of the offered files, and verifies what arrives.

A piece is requested from one agent, however many files contain it. An agent first uploads the
pieces that only it has, and then takes shared ones whenever it is free. Fast links therefore carry
more than slow ones, and the pieces of a lost agent go to the others.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.file_offers import (
    SPARE_FILE,
    FileOffer,
    PieceId,
    PieceRequest,
)
from coterie.cluster.transport.control.messages import StateChunk
from coterie.runs.checkpoints.draft_file import DraftFile, UploadedFile
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.manifest import digest
from coterie.runs.checkpoints.pieces import PIECE_BYTES, Piece, PieceSpool
from coterie.runs.checkpoints.staged_files import StagedFile

MAX_OPEN_REQUESTS = 4  # per agent, so that its link stays busy during a round trip
MAX_PARTIAL_OFFERS = 8  # per agent
FAST_BYTES_PER_S = 5e6  # On such a link, large chunks save CPU time and hardly delay reports.
REPEAT_AFTER_S = 30.0  # A broken connection may have lost a request or its response.


@dataclass(eq=False)
class Upload:
    """An offered file, and those of its pieces that the coordinator has."""

    agent: str
    offer: FileOffer
    ids: list[PieceId] = field(default_factory=list)
    staged: StagedFile | None = None
    pieces: dict[PieceId, Piece] = field(default_factory=dict)
    missing: set[PieceId] = field(default_factory=set)
    is_held: bool = True  # whether the agent can still upload it
    draft: DraftFile | None = None

    def take(self, piece_id: PieceId, piece: Piece) -> None:
        """Add a piece if the file lacks it."""
        if piece_id in self.missing:
            self.missing.remove(piece_id)
            self.pieces[piece_id] = piece
            if self.draft is not None:
                self.draft.add(piece_id, piece)

    @property
    def data(self) -> FileData:
        """The content, once no piece is missing."""
        return self.staged or UploadedFile([self.pieces[each] for each in self.ids], self.draft)


@dataclass
class _Request:
    message: PieceRequest
    upload: Upload
    response: FileAssembler = field(default_factory=FileAssembler)

    @property
    def ids(self) -> list[PieceId]:
        return [self.upload.ids[index] for index in self.message.indices]


@dataclass
class _Uploader:
    partial_offers: dict[str, Upload] = field(default_factory=dict)  # by token
    closed_tokens: deque[str] = field(default_factory=lambda: deque(maxlen=64))
    requests: dict[str, _Request] = field(default_factory=dict)  # by the name of the response
    queue: deque[tuple[Upload, int]] = field(default_factory=deque)
    heard_s: float = 0.0
    recent_bytes: float = 0.0  # received in about the last second

    def record(self, num_bytes: int, now_s: float) -> None:
        decay = math.exp(min(0.0, self.heard_s - now_s))
        self.recent_bytes = decay * self.recent_bytes + num_bytes
        self.heard_s = now_s


class Uploads:
    """The open offers of all agents, in the order of their arrival."""

    def __init__(self) -> None:
        self.open: list[Upload] = []
        self._agents: defaultdict[str, _Uploader] = defaultdict(_Uploader)
        self._spool = PieceSpool()
        self._draft_writer = ThreadPoolExecutor(1, "drafts")
        self._pieces: WeakValueDictionary[PieceId, Piece] = WeakValueDictionary()
        self._kept: dict[str, list[Piece]] = {}  # of closed offers, by file
        self._unrequested: set[PieceId] | None = None  # None if the queues are outdated

    def is_closed(self, agent: str, token: str) -> bool:
        """Return whether an agent repeats an offer that has been closed."""
        return token in self._agents[agent].closed_tokens

    def assemble(self, agent: str, offer: FileOffer) -> Upload | None:
        """Add a message of a new offer, and return the offer once all its pieces are listed."""
        if any((each.agent, each.offer.token) == (agent, offer.token) for each in self.open):
            return None
        partial_offers = self._agents[agent].partial_offers
        upload = partial_offers.pop(offer.token, None) or Upload(agent, offer)
        if offer.first_index == len(upload.ids):
            upload.ids += offer.pieces
        if len(upload.ids) >= upload.offer.num_pieces:
            return upload
        partial_offers[offer.token] = upload
        if len(partial_offers) > MAX_PARTIAL_OFFERS:
            del partial_offers[next(iter(partial_offers))]
        return None

    def add(self, upload: Upload, staging_folder: Path | None) -> None:
        """Open an offer. The pieces of a staged file also complete other agents' files."""
        self.open.append(upload)
        self._unrequested = None
        if upload.staged is not None:
            stop = 0
            for each in upload.ids:
                span = range(stop, stop := stop + each[1])
                upload.pieces[each] = Piece(len(span), partial(upload.staged.read, span))
                self._store(each, upload.pieces[each])
        elif upload.offer.file != SPARE_FILE:
            upload.missing = set(upload.ids)
            if staging_folder is not None:
                upload.draft = DraftFile(staging_folder, upload.ids, self._draft_writer)
            for each in upload.ids:
                if piece := self._pieces.get(each):
                    upload.take(each, piece)

    def close(self, upload: Upload) -> None:
        """Close an offer. Its pieces are kept, because the next files may contain them again."""
        self.open.remove(upload)
        self._agents[upload.agent].closed_tokens.append(upload.offer.token)
        if upload.pieces:
            self._kept[upload.offer.file] = list(upload.pieces.values())
        self._unrequested = None
        if not self.open:
            self._plan()  # The queues must not keep closed files alive.

    def forget_states(self) -> None:
        """Free the pieces of the agents' states, which only a repeated save could have used."""
        self._kept = {file: kept for file, kept in self._kept.items() if "/" not in file}

    def remove_agent(self, agent: str) -> None:
        """Leave the pieces of a lost agent to the others."""
        self._agents.pop(agent, None)
        self._unrequested = None
        for upload in self.open:
            upload.is_held &= upload.agent != agent

    def can_complete(self, upload: Upload) -> bool:
        """Return whether every missing piece of a file can still arrive."""
        if upload.is_held:
            return True
        held = (each.ids for each in self.open if each.is_held)
        return not upload.missing.difference(self._requested(), *held)

    def next_requests(
        self, agent: str, request_bytes: int, chunk_bytes: int, now_s: float
    ) -> Iterator[PieceRequest]:
        """Yield the requests that keep an agent's link busy."""
        unrequested = self._plan() if self._unrequested is None else self._unrequested
        uploader = self._agents[agent]
        if not uploader.requests or now_s > uploader.heard_s + REPEAT_AFTER_S:
            uploader.record(0, now_s)
            yield from (request.message for request in uploader.requests.values())
        if uploader.recent_bytes > FAST_BYTES_PER_S:
            chunk_bytes = max(chunk_bytes, PIECE_BYTES)
        while (queue := uploader.queue) and len(uploader.requests) < MAX_OPEN_REQUESTS:
            upload = queue[0][0]
            indices = []
            num_bytes = 0
            while queue and queue[0][0] is upload and num_bytes < request_bytes:
                if (piece_id := upload.ids[index := queue.popleft()[1]]) in unrequested:
                    unrequested.remove(piece_id)
                    indices.append(index)
                    num_bytes += piece_id[1]
            if indices:
                token = upload.offer.token
                message = PieceRequest(token=token, indices=(*indices,), chunk_bytes=chunk_bytes)
                uploader.requests[message.response_file] = _Request(message, upload)
                yield message

    def receive(self, agent: str, chunk: StateChunk, now_s: float) -> bool:
        """Add a chunk of a response, and return whether that is complete.

        Raises:
            BadMessage: If a piece differs from its digest.
        """
        uploader = self._agents[agent]
        uploader.record(len(chunk.blob), now_s)
        if (request := uploader.requests.get(chunk.file)) is None:
            return False
        request.response.add(chunk)
        if (data := request.response.files.get(chunk.file)) is None:
            return False
        if not data:
            request.upload.is_held = False
            self._unrequested = None
        stop = 0
        for each in request.ids if data else ():
            piece = data[stop : (stop := stop + each[1])]
            if (digest(piece), len(piece)) != each:
                raise BadMessage(
                    f"{agent} sent a piece of {request.upload.offer.file} that differs from its "
                    "SHA-256. Check the memory and the disk of that machine."
                )
            self._store(each, self._spool.add(piece))
        del uploader.requests[chunk.file]
        return True

    def _store(self, piece_id: PieceId, piece: Piece) -> None:
        self._pieces[piece_id] = piece
        for upload in self.open:
            upload.take(piece_id, piece)

    def _requested(self) -> set[PieceId]:
        requests = (each for agent in self._agents.values() for each in agent.requests.values())
        return {piece_id for request in requests for piece_id in request.ids}

    def _plan(self) -> set[PieceId]:
        """Queue and return the pieces still to request. Those that few agents have come first."""
        wanted = {each for upload in self.open for each in upload.missing} - self._requested()
        holders = defaultdict[PieceId, set[str]](set)
        queues = defaultdict[str, list[tuple[Upload, int]]](list)
        for upload in self.open:
            for index, each in enumerate(upload.ids if upload.is_held else ()):
                if each in wanted:
                    holders[each].add(upload.agent)
                    queues[upload.agent].append((upload, index))
        for agent, uploader in self._agents.items():
            queues[agent].sort(key=lambda entry: len(holders[entry[0].ids[entry[1]]]))
            uploader.queue = deque(queues[agent])
        self._unrequested = wanted
        return wanted
