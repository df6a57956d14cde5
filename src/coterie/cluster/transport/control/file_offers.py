"""The messages with which agents offer large files, and the coordinator requests their pieces."""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal

from pydantic import Field

from coterie.cluster.transport.control.message_base import (
    Count,
    FilePath,
    PositiveCount,
    WireMessage,
)
from coterie.runs.checkpoints.pieces import PIECE_BYTES
from coterie.runs.checkpoints.staged_files import TOKEN_PATTERN

MIN_OFFERED_BYTES = 1 << 20  # Smaller files are sent whole, which saves a round trip.
MAX_PIECES = 1 << 21
SPARE_FILE = "spare"  # weights that are offered only to provide pieces of other agents' files
RESPONSE_PREFIX = "pieces/"

Token = Annotated[str, Field(pattern=TOKEN_PATTERN)]
# The SHA-256 of a piece, and its size in bytes.
PieceId = tuple[
    Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")], Annotated[int, Field(gt=0, le=PIECE_BYTES)]
]


class FileOffer(WireMessage):
    """The agent has a copy of a file. A long list of pieces is spread over several messages."""

    kind: Literal["file-offer"] = "file-offer"
    token: Token
    file: FilePath
    ticket: int  # see StateChunk
    group_version: int = 0  # of the request for a checkpoint
    is_staged: bool = False  # whether a local agent has written it into the staging folder
    num_pieces: int = Field(default=0, ge=0, le=MAX_PIECES)
    first_index: Count = 0
    pieces: tuple[PieceId, ...] = ()


class PieceRequest(WireMessage):
    """Requests pieces of an offered file. The response is empty if the agent has no such file."""

    kind: Literal["piece-request"] = "piece-request"
    token: Token
    indices: tuple[Count, ...]
    chunk_bytes: PositiveCount

    @property
    def response_file(self) -> str:
        """The name under which the pieces are sent. Responses with the same name are equal."""
        return RESPONSE_PREFIX + hashlib.sha256(self.model_dump_json().encode()).hexdigest()[:16]


class OfferClosed(WireMessage):
    """The coordinator needs nothing more of a file, so the agent frees its copy."""

    kind: Literal["offer-closed"] = "offer-closed"
    token: Token


class OfferWeights(WireMessage):
    """Asks an agent to offer its weights, so that it can upload a part of the best weights."""

    kind: Literal["offer-weights"] = "offer-weights"
    group_version: int
    held_frozen: str = ""  # see SendState
