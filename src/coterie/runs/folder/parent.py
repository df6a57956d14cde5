"""Records the run and the weights from which a new run has started."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints.manifest import read_meta

PARENT_FILE = "parent.json"
COPY_PARENT_FILE = ".parent.json"  # in the copy of a language model from which a job starts
START_FILES = "start/"  # begins the names under which a script's agents receive its first weights
KEPT_START = "start-{}.safetensors"  # the copies of those weights in the run folder
UNSUPPORTED_START = (
    "Separate tasks and scripts with real ranks do not support --from. Remove it, and load the "
    "weights where the model is built."
)


class Parent(BaseModel):
    """The weights from which a run has started."""

    folder: str  # the absolute path that their run, or a copied checkpoint, had at the time
    step: str
    sha256: str  # of their file, or of the hashes of several files
    has_optimizer_state: bool = False  # whether the run also continues that state and the steps

    @classmethod
    def of_weights(cls, run: Path, step: str, files: Sequence[Path]) -> Parent:
        """Describe the weights of a run."""
        hashes = []
        for path in files:
            with path.open("rb") as file:
                hashes.append(hashlib.file_digest(file, "sha256").hexdigest())
        return cls(folder=str(run.resolve()), step=step, sha256=_combined(hashes))

    @classmethod
    def of_checkpoint(cls, folder: Path) -> Parent:
        """Describe a checkpoint that a new run continues."""
        step, _, files = read_meta(folder)
        hashes = [files[name].sha256 for name in sorted(files) if "model" in Path(name).name]
        folder = folder.resolve()
        return cls(
            folder=str(folder.parents[1] if folder.parent.name == "checkpoints" else folder),
            step=str(step),
            sha256=_combined(hashes or [files[name].sha256 for name in sorted(files)]),
            has_optimizer_state=True,
        )

    def write(self, run: Path, name: str = PARENT_FILE) -> None:
        """Store this record in the folder of the new run."""
        with atomic_write(run / name) as partial:
            partial.write_text(self.model_dump_json(indent=2), "utf-8")


def read_parent(run: Path, name: str = PARENT_FILE) -> Parent | None:
    """Return the parent of a run, or None if it has none."""
    with suppress(OSError, ValidationError):
        return Parent.model_validate_json((run / name).read_bytes())
    return None


def _combined(hashes: Sequence[str]) -> str:
    return hashes[0] if len(hashes) == 1 else hashlib.sha256("".join(hashes).encode()).hexdigest()
