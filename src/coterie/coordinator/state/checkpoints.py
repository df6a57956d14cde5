"""Checkpoints and best weights that are still arriving from the agents."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from coterie.runs.checkpoint_writer import CheckpointData
from coterie.runs.file_data import MAX_MEMORY_BYTES, FileData, SpooledChunks
from coterie.transport.control.file_chunks import FileAssembler
from coterie.transport.control.messages import StateChunk


class ArrivingFiles:
    """Assembles files from chunks. Large ones go to disk, as all agents send at once."""

    def __init__(self) -> None:
        self.files: dict[str, FileData] = {}  # the complete ones
        self._partial: dict[tuple[str, int], FileAssembler | SpooledChunks] = {}

    def add(self, chunk: StateChunk) -> None:
        """Add a chunk. Once its file is complete, the file appears in `files`."""
        key = chunk.file, chunk.total
        if key not in self._partial:
            is_small = chunk.total * len(chunk.blob) <= MAX_MEMORY_BYTES
            self._partial[key] = FileAssembler() if is_small else SpooledChunks()
        whole: FileData | None
        if isinstance(partial := self._partial[key], FileAssembler):
            partial.add(chunk)
            whole = partial.files.get(chunk.file)
        else:
            whole = partial if partial.add(chunk.index, chunk.blob) == chunk.total else None
        if whole is not None:
            self.files[chunk.file] = whole
            del self._partial[key]


@dataclass(frozen=True)
class AwaitedBest:
    """New best weights that an agent has evaluated and is still sending."""

    member: str
    round: int
    value: float  # the value of the metric that selects the best weights


@dataclass
class PartialCheckpoint:
    """A checkpoint whose files are still arriving."""

    num_files: int
    meta: Mapping[str, Any]  # stored beside the files
    files: ArrivingFiles = field(default_factory=ArrivingFiles)
    pause_s: float = 0.0
    is_standby: bool = False  # a copy for idle agents, which is not written to disk
    began_s: float = 0.0
    # Files with their frozen weights added.
    completed: dict[str, FileData] = field(default_factory=dict)

    @property
    def after_round(self) -> int:
        """The last round that the checkpoint includes. Messages call it the ticket."""
        after_round: int = self.meta["round"]
        return after_round

    @property
    def is_complete(self) -> bool:
        """Whether all files have arrived."""
        return len(self.files.files) == self.num_files

    def to_data(self) -> CheckpointData:
        """Return the complete checkpoint for writing."""
        files = {**self.files.files, **self.completed}
        return CheckpointData(self.meta["num_steps"], files, self.meta, self.pause_s)
