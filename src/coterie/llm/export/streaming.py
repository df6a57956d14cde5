"""Writes a trained model in the files of its base, one tensor at a time.

The model therefore need not fit in memory, and tensors that training has not changed keep their
bytes. Changed tensors are float32, because 16 bits would round away a small update.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from coterie.data.pretrained.model_files import INDEX_FILE, SINGLE_FILE
from coterie.data.pretrained.weights_cache import CachedTensor
from coterie.data.pretrained.weights_files import (
    BLOCK_BYTES,
    TensorFiles,
    TensorInfo,
    TensorPlace,
    bytes_of,
)
from coterie.llm.models.stored_layout import StoredGroup, stored_groups, stored_quantization
from coterie.llm.quantization.frozen import FrozenWeight, rounded
from coterie.llm.quantization.quantized_files import packed_weights, unpacked_names
from coterie.machine.files.byte_ranges import LocalFile

ReadRows = Callable[[slice | None], Tensor]


@dataclass(frozen=True)
class Changes:
    """What training has changed. The keys are the model's tensors, because some have two names."""

    replaced: Mapping[Tensor, ReadRows] = field(default_factory=dict)
    lora_layers: Mapping[Tensor, Sequence[Any]] = field(default_factory=dict)
    bits: Mapping[Tensor, int] = field(default_factory=dict)  # to which the run has rounded them

    def __contains__(self, tensor: Tensor) -> bool:
        return tensor in self.replaced or tensor in self.lora_layers or tensor in self.bits

    def slices(self, tensor: Tensor, read: ReadRows) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield consecutive rows of a tensor as pairs of the pretrained and the trained values."""
        update = self._update(tensor)
        for rows in [None] if tensor in self.bits else _row_slices(tensor.shape):
            values = before = read(rows)
            if tensor in self.replaced:
                values = self.replaced[tensor](rows)
            if tensor in self.bits:  # Quantization depends on how the whole matrix is sliced.
                values = rounded(values, self.bits[tensor])
            if update is not None:
                values = values + (update if rows is None else update[rows])
            yield before, values

    def _update(self, tensor: Tensor) -> Tensor | None:
        deltas = [layer.get_delta_weight("default") for layer in self.lora_layers.get(tensor, ())]
        return sum(deltas[1:], deltas[0]) if deltas else None


class ModelWriter:
    """Writes the files of a base model again, in floating point and with the trained values."""

    def __init__(self, model: Any, pretrained: TensorFiles, changes: Changes) -> None:
        self._model = model
        self._pretrained = pretrained
        self._changes = changes
        self._state: dict[str, Tensor] = model.state_dict(keep_vars=True)
        self._packed = packed_weights(pretrained.index, stored_quantization(model))
        groups = stored_groups(model, pretrained.index)
        self._groups = {name: group for group in groups for name in group.members}
        self._stored = {
            self._state[name] for each in groups for name in each.describe(model, pretrained.index)
        }
        self._waiting: dict[str, TensorPlace] = {}  # A fused weight can span several files.

    @property
    def added(self) -> list[str]:
        """The parameters that the base's files lack, such as a head that is no longer tied."""
        parameters = self._model.named_parameters()
        return [n for n, each in parameters if each in self._changes and each not in self._stored]

    def write(self, folder: Path) -> dict[str, TensorInfo]:
        """Write the weights and their index, and return the type and shape of every tensor."""
        files = self._names_by_file()
        index: dict[str, TensorInfo] = {}
        for file, names in files.items():
            spool = LocalFile.temporary(folder)
            tensors = TensorFiles(
                {name: self._place(name, spool) for name in names}, {"format": "pt"}
            )
            with (folder / file).open("wb") as output:
                output.writelines(tensors.blocks())
            index |= tensors.index
        if [*files] != [SINGLE_FILE]:
            listing = {
                "metadata": {"total_size": sum(info.num_bytes for info in index.values())},
                "weight_map": {name: file for file, names in files.items() for name in names},
            }
            text = json.dumps(listing, indent=2, sort_keys=True)
            (folder / INDEX_FILE).write_text(f"{text}\n", encoding="utf-8")
        return index

    def _names_by_file(self) -> dict[str, list[str]]:
        files: dict[str, list[str]] = defaultdict(list)
        for name in unpacked_names(self._pretrained.index, self._packed):
            stored = self._packed[name].parts["codes"] if name in self._packed else name
            files[_file_name(self._pretrained.places[stored])].append(name)
        files[max(files)] += self.added
        return dict(sorted(files.items()))

    def _place(self, name: str, spool: LocalFile) -> TensorPlace:
        """Return where a tensor's values are: in the base model's files, or else in the spool."""
        group = self._groups.get(name)
        if name not in self._pretrained.index and name not in self._packed:
            tensor = self._state[name]
            parts = self._changes.slices(tensor, self._changes.replaced[tensor])
            return TensorPlace.append(spool, torch.cat([after for _, after in parts]))
        if group and group.converter and name not in self._waiting:
            self._waiting |= self._fused_places(group, spool)
        if name in self._waiting:
            return self._waiting.pop(name)
        if group is None or (tensor := self._state[group.target]) not in self._changes:
            return self._unchanged(name, spool)
        changed = _spooled(self._changes.slices(tensor, self._reader(name)), tensor.shape, spool)
        return changed or self._unchanged(name, spool)

    def _reader(self, name: str) -> ReadRows:
        if name not in self._packed:
            return self._pretrained.places[name].read
        values = _dense(self._groups[name].load(self._model, self._pretrained.read).popitem()[1])
        return rows_of(values)

    def _unchanged(self, name: str, spool: LocalFile) -> TensorPlace:
        if name not in self._packed:
            return self._pretrained.places[name]
        read = self._pretrained.read
        group = self._groups.get(name)
        weight: Any = group.read_member(self._model, read, name) if group else None
        weight = self._packed[name].read(read) if weight is None else weight
        dtype = self._packed[name].exact_dtype
        start = spool.num_bytes
        for rows in weight.slices():
            spool.append(bytes_of(rows.to(dtype)))
        return TensorPlace(TensorInfo(dtype, tuple(weight.shape)), spool, start)

    def _fused_places(self, group: StoredGroup, spool: LocalFile) -> dict[str, TensorPlace]:
        """Return the places of tensors that transformers converts when it loads them."""
        model = self._model
        read = self._pretrained.read
        targets = group.describe(model, self._pretrained.index)
        if not any(self._state[name] in self._changes for name in targets):
            return {name: self._unchanged(name, spool) for name in group.members}
        before = {name: _dense(group.read_member(model, read, name)) for name in group.members}
        trained = group.convert(model, before.__getitem__)
        for name, values in trained.items():
            parts = self._changes.slices(self._state[name], rows_of(values))
            trained[name] = torch.cat([_wide(after) for _, after in parts])
        return {
            name: _spooled([(before[name], after)], after.shape, spool)
            or self._unchanged(name, spool)
            for name, after in group.unconvert(model, trained, before).items()
        }


def rows_of(values: Tensor) -> ReadRows:
    """Return a function that reads rows of a tensor in memory."""
    return lambda rows: values if rows is None else values[rows]


def _file_name(place: TensorPlace) -> str:
    if isinstance(place.file, CachedTensor):
        return Path(place.file.origin.name).name if place.file.origin else SINGLE_FILE
    return Path(str(place.file)).name


def _row_slices(shape: Sequence[int]) -> list[slice | None]:
    if not shape or not math.prod(shape):
        return [None]
    num_rows = max(1, BLOCK_BYTES // (4 * math.prod(shape[1:])))
    return [slice(start, start + num_rows) for start in range(0, shape[0], num_rows)]


def _spooled(
    slices: Iterable[tuple[Tensor, Tensor]], shape: Sequence[int], spool: LocalFile
) -> TensorPlace | None:
    """Append a tensor's trained values to the spool. Return None if they are unchanged."""
    start = spool.num_bytes
    is_changed = False
    dtype = torch.float32
    for before, after in slices:
        dtype = _wide(before.new_empty(0)).dtype
        is_changed = is_changed or not torch.equal(before.to(dtype), after.to(dtype))
        spool.append(bytes_of(after.to(dtype)))
    return TensorPlace(TensorInfo(dtype, tuple(shape)), spool, start) if is_changed else None


def _wide(values: Tensor) -> Tensor:
    return values.float() if values.is_floating_point() and values.itemsize < 4 else values


def _dense(values: Tensor) -> Tensor:
    return values.dense() if isinstance(values, FrozenWeight) else values
