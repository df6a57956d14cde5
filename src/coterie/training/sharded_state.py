"""The training state of a split model, which stays on disk and is read one tensor at a time.

    shards/model-N.safetensors    the trained weights of shard N
    state/shard-N.safetensors     their optimizer state, as KEY/PARAMETER
    state/trainer.safetensors     hyperparameters, the scheduler and counters

Parameters are named as in the whole model, so the state can be loaded on any other split.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import Tensor

from coterie.data.pretrained.weights_files import (
    TensorFiles,
    TensorPlace,
)
from coterie.errors import CheckpointError
from coterie.machine.files.byte_ranges import LocalFile
from coterie.migrations.checkpoints import migrate_learner, migrate_split_trainer
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.manifest import read_meta, shard_file, shard_files
from coterie.runs.checkpoints.stored_weights import BEST, find_weights
from coterie.training.optimizer_settings import SETTINGS_KEY
from coterie.training.optimizer_state import COUNTS
from coterie.training.serialization import open_state, pack_state, unpack_state
from coterie.training.snapshot import MODEL_FILE

TRAINER_FILE = "state/trainer.safetensors"


@dataclass
class ShardedState:
    """Trained weights and optimizer state. Threads may add different parameters at once.

    `trainer` holds what belongs to no parameter, and may be any tree that `pack_state` accepts.
    A checkpoint of a whole model has the keys `optimizer_kind`, `param_group` (hyperparameters),
    `scheduler`, `num_steps`, `data_epoch` and `num_epoch_steps`.
    """

    trainer: dict[str, Any] = field(default_factory=dict)
    _spool: LocalFile | None = None
    _weights: dict[str, TensorPlace] = field(default_factory=dict)
    _optimizer: dict[str, dict[str, Any]] = field(default_factory=dict)
    _shard_of: dict[str, int] = field(default_factory=dict)

    @classmethod
    def create(cls, run: Path) -> ShardedState:
        """Create an empty state on the disk of a run folder. It is deleted with this object."""
        try:
            return cls(_spool=LocalFile.temporary(run))
        except OSError as error:
            raise _disk_error(error) from error

    @classmethod
    def open(cls, checkpoint: Path) -> ShardedState:
        """Open a verified checkpoint of a split or a whole model. It survives being pruned."""
        _, meta, manifest = read_meta(checkpoint)
        states = sorted(name for name in manifest if name.startswith("state/"))
        if not (shards := shard_files(manifest)):
            return cls._open_whole(checkpoint, states, meta)
        stored = unpack_state((checkpoint / TRAINER_FILE).read_bytes())
        state = cls(migrate_split_trainer(stored["trainer"]), _optimizer=stored["plain_values"])
        for number, file in enumerate(shards):
            places = TensorFiles.open([checkpoint / file]).places
            state._weights |= places
            state._shard_of |= dict.fromkeys(places, number)
        tensors = TensorFiles.open(checkpoint / name for name in states if name != TRAINER_FILE)
        for stored_name, place in tensors.places.items():
            key, _, name = stored_name.rpartition("/")
            state._optimizer.setdefault(name, {})[key] = place
        return state

    @classmethod
    def _open_whole(cls, folder: Path, states: list[str], meta: Mapping[str, Any]) -> ShardedState:
        names = meta["layout"]["names"]
        private = migrate_learner(open_state(folder / states[0])["private"], names)
        (group, *others) = private["optimizer"]["param_groups"]
        if others or len(group["params"]) != len(names):
            raise CheckpointError(
                f"The optimizer in {folder} does not keep all parameters in one group, so its "
                "state cannot be split. Resume on machines that can hold the whole model."
            )
        name_of = dict(zip(group.pop("params"), names, strict=True))
        trainer = {key: private[key] for key in ("optimizer_kind", "scheduler", *COUNTS)}
        trainer[SETTINGS_KEY] = private.get(SETTINGS_KEY)
        places = TensorFiles.open([folder / MODEL_FILE]).places
        return cls(
            _loaded(trainer | {"param_group": group, "other_param_groups": []}),
            _weights={name: places[name] for name in names},
            _optimizer={name_of[i]: values for i, values in private["optimizer"]["state"].items()},
            _shard_of=dict.fromkeys(names, 0),
        )

    def add_weight(self, shard_number: int, name: str, weight: Tensor) -> None:
        """Store a parameter. Raise CheckpointError if the disk fails."""
        self._weights[name] = self._append(weight)
        self._shard_of[name] = shard_number

    def add_optimizer_value(self, name: str, key: str, value: Any) -> None:
        """Store one entry of a parameter's optimizer state, such as `exp_avg`."""
        stored = self._append(value) if isinstance(value, Tensor) else value
        self._optimizer.setdefault(name, {})[key] = stored

    def _append(self, tensor: Tensor) -> TensorPlace:
        assert self._spool is not None, "an opened checkpoint cannot be changed"
        try:
            return TensorPlace.append(self._spool, tensor)
        except OSError as error:
            raise _disk_error(error) from error

    @property
    def weights(self) -> TensorFiles:
        """The trained parameters. Tied ones are stored once."""
        return TensorFiles(self._weights)

    def optimizer_keys(self, name: str) -> list[str]:
        """Return the keys of a parameter's optimizer state."""
        return list(self._optimizer.get(name, ()))

    def optimizer_value(self, name: str, key: str) -> Any:
        """Read one entry of a parameter's optimizer state."""
        return _loaded(self._optimizer[name][key])

    def weights_file(self, metadata: Mapping[str, str]) -> FileData:
        """Return all weights as one safetensors file, as for a run's best weights."""
        return TensorFiles(dict(self._weights), metadata)

    def files(self) -> dict[str, FileData]:
        """Return the files of a checkpoint, without reading them into memory."""
        files: dict[str, dict[str, TensorPlace]] = defaultdict(dict)
        plain_values: dict[str, dict[str, Any]] = {}
        for name, number in sorted(self._shard_of.items()):
            files[shard_file(number)][name] = self._weights[name]
            for key, value in self._optimizer.get(name, {}).items():
                if isinstance(value, TensorPlace):
                    files[f"state/shard-{number}.safetensors"][f"{key}/{name}"] = value
                else:
                    plain_values.setdefault(name, {})[key] = _loaded(value)
        trainer = pack_state({"trainer": self.trainer, "plain_values": plain_values})
        return {TRAINER_FILE: trainer, **{name: TensorFiles(files[name]) for name in sorted(files)}}


def _loaded(tree: Any) -> Any:
    """Read the tensors of a tree."""
    if isinstance(tree, TensorPlace):
        return tree.read()
    if type(tree) is dict:
        return {key: _loaded(value) for key, value in tree.items()}
    return type(tree)(map(_loaded, tree)) if type(tree) in (list, tuple) else tree


def _disk_error(error: OSError) -> CheckpointError:
    return CheckpointError(
        f"The training state could not be written: {error.strerror or error}. Check the free "
        "space and the permissions of the run folder."
    )


def trained_tensors(run: Path, step: str | int = BEST) -> TensorFiles:
    """Open the trained weights of a run, which are named as in the whole model."""
    return TensorFiles.open(find_weights(run, step).paths)
