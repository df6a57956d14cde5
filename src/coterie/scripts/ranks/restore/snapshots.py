"""Writes and reads the files of a snapshot on rank 0. Equal tensors are stored once.

The end of training is known only after the script has left its loop. The last snapshot therefore
holds the final weights, and the previous snapshot from which the remaining steps are repeated.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from safetensors.torch import load
from torch import Tensor, nn

from coterie.data.pretrained.weights_files import STATE_DTYPES
from coterie.errors import CheckpointError
from coterie.migrations.ddp_scripts import migrate_ranks_start
from coterie.runs.checkpoints.checkpoint import describe_layout
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.restore.capture import digest_of, is_dense
from coterie.training.serialization import state_parts, tensor_parts, unpack_state
from coterie.training.snapshot import MODEL_FILE
from coterie.types import Layout

RANKS_FILE = "state/ranks.safetensors"
END_FILE = "state/end.safetensors"
EARLIER_MODEL_FILE = "state/earlier-weights.safetensors"


@dataclass
class Beginning:
    """How a rank began to train, by which a restarted script is recognised."""

    source: list[Any]  # the name of the first training pass
    indices: list[int]
    weights_digest: str
    unix_time_s: float
    scheduled_rates: list[float] = field(default_factory=list)  # the first learning rates


@dataclass
class RankRecord:
    """Where a rank was when it saved its state. It was about to request a batch."""

    beginning: dict[str, Any]
    position: dict[str, Any]
    source: dict[str, Any]  # the pass that the batch comes from
    previous: dict[str, Any] | None  # the pass of the newest step, if that is another one
    indices: list[int]
    finished_loops: list[int]
    training_s: float
    nodes: dict[str, str]
    digests: list[str]
    outermost_index: int | None = None
    unix_time_s: float = 0.0
    log_ends: dict[str, list[Any]] = field(default_factory=dict)
    machine: str = ""  # see `SnapshotSettings.joined_machine`


@dataclass
class StoredSnapshot:
    """The contents of a snapshot's files."""

    records: list[dict[str, Any]]
    tensors: dict[str, Tensor]  # by digest
    weights: dict[str, Tensor]
    end: dict[str, Any] | None

    @classmethod
    def read(cls, folder: Path) -> StoredSnapshot:
        """Read a snapshot, or raise CheckpointError if the folder holds none."""
        if not (folder / RANKS_FILE).exists():
            raise CheckpointError("The checkpoint has no state of real ranks. Start a new run.")
        state = unpack_state((folder / RANKS_FILE).read_bytes())
        end = None
        earlier = weights = load((folder / MODEL_FILE).read_bytes())
        if (folder / END_FILE).exists():
            end = {**unpack_state((folder / END_FILE).read_bytes()), "weights": weights}
            earlier = load((folder / EARLIER_MODEL_FILE).read_bytes())
        tensors = state["tensors"] | {digest_of(each): each for each in earlier.values()}
        return cls(state["records"], tensors, weights, end)


def read_epoch_start(folder: Path) -> dict[str, Any] | None:
    """Return the fields of an `EpochStart` if a checkpoint has no state for each rank."""
    states = sorted(folder.glob("state/*"))
    if (folder / RANKS_FILE).exists() or not states:
        return None
    start = migrate_ranks_start(unpack_state(states[0].read_bytes()))
    return {**start, "weights": load((folder / MODEL_FILE).read_bytes())}


class SnapshotWriter:
    """Hands snapshots to the agent, and keeps the newest one because the agent deletes them."""

    def __init__(self, link: RankLink, folder: Path) -> None:
        self._link = link
        self._folder = folder
        self._kept: Path | None = None
        self.began_s = 0.0  # the Unix time at which the run began to train

    def keep(self, folder: Path) -> None:
        """Remember a snapshot as the newest one."""
        kept = self._new_folder()
        shutil.copytree(folder, kept, copy_function=_link_or_copy, dirs_exist_ok=True)
        self.close()
        self._kept = kept

    def close(self) -> None:
        """Delete the kept files."""
        if self._kept is not None:
            shutil.rmtree(self._kept, ignore_errors=True)
        self._kept = None

    def write(self, model: nn.Module, records: list[Any], tensors: Mapping[str, Tensor]) -> None:
        """Store the states of all ranks."""
        folder = self._new_folder()
        weights = weights_of(model)
        in_model = {*map(digest_of, weights.values())}
        rest = {digest: each for digest, each in tensors.items() if digest not in in_model}
        _write(folder, MODEL_FILE, tensor_parts(weights, {}))
        _write(folder, RANKS_FILE, state_parts({"records": records, "tensors": rest}))
        self.keep(folder)
        self._report(folder, model, records[0]["position"]["num_steps"])

    def write_end(self, model: nn.Module, num_steps: int, end: Mapping[str, Any] | None) -> None:
        """Store the final weights. Without `end`, training cannot continue from them."""
        folder = self._new_folder()
        kept = self._kept
        _write(folder, MODEL_FILE, tensor_parts(weights_of(model), {}))
        if end is not None and kept is not None:
            earlier = EARLIER_MODEL_FILE if (kept / END_FILE).exists() else MODEL_FILE
            _write(folder, END_FILE, state_parts(end))
            _link_or_copy(kept / RANKS_FILE, folder / RANKS_FILE)
            _link_or_copy(kept / earlier, folder / EARLIER_MODEL_FILE)
        self._report(folder, model, num_steps)

    def _new_folder(self) -> Path:
        self._folder.mkdir(parents=True, exist_ok=True)
        return Path(tempfile.mkdtemp(prefix="snapshot-", dir=self._folder))

    def _report(self, folder: Path, model: nn.Module, num_steps: int) -> None:
        shapes = {name: tuple(p.shape) for name, p in model.named_parameters() if p.requires_grad}
        layout = describe_layout(Layout(tuple(shapes), tuple(shapes.values())))
        meta = {"layout": layout, "is_restorable": (folder / RANKS_FILE).exists()}
        meta["is_end"] = (folder / END_FILE).exists()
        if meta["is_restorable"]:
            meta["began_s"] = self.began_s
        self._link.report_snapshot(folder, num_steps, meta)


def weights_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of a state dict that a safetensors file can hold."""
    return {
        name: value
        for name, value in model.state_dict().items()
        if isinstance(value, Tensor) and is_dense(value) and value.dtype in STATE_DTYPES
    }


def _write(folder: Path, name: str, parts: Iterable[memoryview]) -> None:
    try:
        (folder / name).parent.mkdir(exist_ok=True)
        with (folder / name).open("wb") as file:
            file.writelines(parts)
    except OSError:
        shutil.rmtree(folder, ignore_errors=True)  # The disk may be full.
        raise


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
