"""The messages by which states travel between agents and the coordinator."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.transport.control.message_base import FilePath, NonNegative, WireMessage

CHUNK_BYTES = 1 << 16  # a slow link sends it between two heartbeats
MAX_CHUNK_BYTES = 1 << 20
ChunkBytes = Annotated[int, Field(gt=0, le=MAX_CHUNK_BYTES)]


class StateChunk(WireMessage):
    """Chunk `index` of `total` of a state file; both sides send it."""

    kind: Literal["state-chunk"] = "state-chunk"
    ticket: int  # the round of the request; -1 for a checkpoint that a run resumes from
    file: FilePath
    index: int = Field(ge=0)
    total: int
    blob: bytes = Field(default=b"", exclude=True, repr=False)

    @model_validator(mode="after")
    def _check_index(self) -> StateChunk:
        if self.index >= self.total:
            raise ValueError(f"expected an index below {self.total}, found {self.index}")
        return self


class StateCopied(WireMessage):
    """The state is copied, which paused training for `pause_s`; its chunks follow."""

    kind: Literal["state-copied"] = "state-copied"
    ticket: int
    pause_s: NonNegative


class SendState(WireMessage):
    """Send the member's state."""

    kind: Literal["send-state"] = "send-state"
    group_version: int
    ticket: int
    includes_model: bool
    next_epoch: int | None = None  # where training is over; then these are as in `Block`
    epoch_loss: float | None = None
    epoch_scores: dict[str, float] = Field(default_factory=dict)
    held_frozen: str = ""  # digest of the frozen weights that need not be sent
    chunk_bytes: ChunkBytes = CHUNK_BYTES
