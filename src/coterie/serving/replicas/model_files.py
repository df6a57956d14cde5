"""The files that another machine needs to open a trained model, as a minimal folder."""

from __future__ import annotations

import json
import mmap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.data.pretrained.model_files import HUGGINGFACE_FILES
from coterie.runs.checkpoints.best_weights import best_file
from coterie.runs.checkpoints.stored_weights import StoredWeights
from coterie.runs.signature import SIGNATURE_EVENT
from coterie.serving.loading.source import Source

EVENTS_FILE = "events.jsonl"
LOAD = b"LOAD"  # sent in place of an HTTP method to load a new model


@dataclass(frozen=True)
class ModelFiles:
    """The weights and the model signature of a run. The receiver already has the job."""

    version: str
    learner: str  # set for one of several separate tasks
    files: dict[str, Any]  # their contents by name, or none if the receiver fetches a model folder

    @classmethod
    def read(cls, source: Source, step: str) -> ModelFiles:
        """Read the current files of a run, or of a Hugging Face folder."""
        if source.is_huggingface:
            paths = [p for p in source.path.iterdir() if HUGGINGFACE_FILES.fullmatch(p.name)]
            mapped = {path.name: _mapped(path) for path in paths if path.stat().st_size}
            return cls(source.newest_version(), "", mapped)
        weights, signature = source.weights(step), source.signature()
        event = {} if signature is None else signature.model_dump(mode="json")
        events = (
            json.dumps({"kind": SIGNATURE_EVENT, "task": source.task, **event}) if event else ""
        )
        files = {EVENTS_FILE: events.encode(), best_file(source.task): _weights_file(weights)}
        return cls(weights.version, source.learner, files)

    def frames(self) -> Sequence[Any]:
        """Serialise the files as frames."""
        head = json.dumps([self.version, self.learner, *self.files]).encode()
        return LOAD, head, *self.files.values()

    @classmethod
    def from_frames(cls, frames: Sequence[Any]) -> ModelFiles:
        """Restore the files from received frames.

        >>> files = ModelFiles("40", "", {"best.safetensors": b"..."})
        >>> ModelFiles.from_frames(files.frames()) == files
        True
        """
        version, learner, *names = json.loads(bytes(frames[1]))
        return cls(version, learner, dict(zip(names, frames[2:], strict=True)))

    def write(self, folder: Path) -> str:
        """Write the files into a run folder, and return the source to open."""
        for name, content in self.files.items():
            # A job file or a module would bypass the check of the code that this machine runs.
            if name == EVENTS_FILE or HUGGINGFACE_FILES.fullmatch(name):
                (folder / Path(name).name).write_bytes(content)
        return f"{folder}/{self.learner}" if self.learner else str(folder)


def _weights_file(weights: StoredWeights) -> bytes | memoryview:
    """Return the contents of one safetensors file with all weights."""
    if not weights.shards:
        return _mapped(weights.path)
    from coterie.data.pretrained.weights_files import (
        TensorFiles,  # A front otherwise needs no torch.
    )

    return b"".join(TensorFiles.open(weights.paths).blocks())


def _mapped(path: Path) -> memoryview:
    """Memory-map a file, so that its contents need not be copied into this process."""
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
