"""Merges and writes a model one tensor at a time, so that it need not fit in memory."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import accumulate
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from coterie.data.pretrained.loading import load_generation_config
from coterie.data.pretrained.model_files import SINGLE_FILE
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.weights_files import (
    BLOCK_BYTES,
    TensorFiles,
    TensorInfo,
    bytes_of,
    file_header,
)
from coterie.errors import JobError
from coterie.llm.export.folder import (
    stop_at_end_of_turn,
)
from coterie.llm.frozen import rounded
from coterie.llm.stored_layout import StoredGroup, check_stored, stored_groups


def lora_layers_of(model: Any) -> dict[Tensor, list[Any]]:
    """Return the LoRA layers of each adapted parameter of the base model."""
    layers = defaultdict(list)
    num_uses = Counter(value for _, value in model.named_parameters(remove_duplicate=False))
    for name, layer in model.named_modules():
        if hasattr(layer, "lora_A"):
            is_bare = hasattr(layer, "get_param")  # Fused experts are parameters without a layer.
            weight = layer.get_param() if is_bare else layer.get_base_layer().weight
            if num_uses[weight] > 1:
                raise JobError(
                    f"This adapter cannot be merged, because {name} shares its weights with "
                    "another layer. Export it without --merge."
                )
            layers[weight].append(layer)
    return dict(layers)


class ModelWriter:
    """Writes the trained model under the tensor names of the base model's files."""

    def __init__(
        self,
        base: Any,
        pretrained: TensorFiles,
        trained: TensorFiles,
        lora_layers: Mapping[Tensor, list[Any]],
        bits: Mapping[Tensor, int],
    ) -> None:
        self._bits = bits
        self._base, self._pretrained, self._lora_layers = base, pretrained, lora_layers
        self._state = state = base.state_dict(keep_vars=True)
        # Tensors are the keys, because tied ones have several names.
        self._trained = {state[n]: place for n, place in trained.places.items() if n in state}
        self._unwritten = {*self._trained, *lora_layers}

    def write(self, folder: Path) -> None:
        check_stored(self._base, self._pretrained.index)
        groups = stored_groups(self._base, self._pretrained.index)
        index = {name: self._exported_info(name) for group in groups for name in group.sources}
        header, names = file_header(index, {"format": "pt"})
        starts = accumulate((index[name].num_bytes for name in names), initial=len(header))
        positions = dict(zip(names, starts, strict=False))
        with (folder / SINGLE_FILE).open("wb") as file:
            file.write(header)
            for group in groups:
                parts = self._unfused(group, folder) if group.converter else self._slices(group)
                for name, values in parts:
                    file.seek(positions[name])
                    positions[name] += file.write(bytes_of(values.to(index[name].dtype)))
        for name, tensor in self._state.items():
            if tensor in self._unwritten:
                raise _unsupported_layout(name)

    def _exported_info(self, name: str) -> TensorInfo:
        dtype, shape = self._pretrained.index[name]
        return TensorInfo(torch.float32 if dtype.is_floating_point else dtype, shape)

    def _update(self, tensor: Tensor) -> Tensor | None:
        """Return what the adapter adds to a parameter, and count the parameter as written."""
        self._unwritten.discard(tensor)
        deltas = [layer.get_delta_weight("default") for layer in self._lora_layers.get(tensor, ())]
        return sum(deltas[1:], deltas[0]) if deltas else None

    def _slices(self, group: StoredGroup) -> Iterator[tuple[str, Tensor]]:
        tensor = self._state[group.target]
        update = self._update(tensor)
        num_rows = max(1, BLOCK_BYTES // (4 * max(1, math.prod(tensor.shape[1:]))))
        for name in group.sources:
            place = self._trained.get(tensor, self._pretrained.places[name])
            if not tensor.dim():
                yield name, place.read()
                continue
            if tensor in self._bits:  # Quantisation depends on how the whole matrix is sliced.
                values = rounded(place.read(), self._bits[tensor])
                yield name, values if update is None else values.add_(update)
                continue
            for start in range(0, len(tensor), num_rows):
                values = place.read(rows := slice(start, start + num_rows))
                yield name, values if update is None else update[rows] + values

    def _unfused(self, group: StoredGroup, folder: Path) -> Iterator[tuple[str, Tensor]]:
        """Yield tensors that transformers converts on loading, which `save_pretrained` reverses."""
        values = group.load(self._base, self._pretrained.read)
        for name in values:
            if (place := self._trained.get(self._state[name])) is not None:
                values[name] = place.read()
            if bits := self._bits.get(self._state[name]):
                values[name] = rounded(values[name], bits)
            if (update := self._update(self._state[name])) is not None:
                values[name] = update.add_(values[name])
        with TemporaryDirectory(dir=folder) as scratch:
            self._base.save_pretrained(scratch, state_dict=values)
            saved = TensorFiles.open(Path(scratch).glob("*.safetensors"))
            shapes = {name: self._pretrained.index[name].shape for name in group.sources}
            if {name: info.shape for name, info in saved.index.items()} != shapes:
                raise _unsupported_layout(group.target)
            for name in group.sources:
                yield name, saved.read(name)
            del saved  # Windows cannot delete open files.


def _unsupported_layout(name: str) -> JobError:
    return JobError(
        f"The weight {name} cannot be written in the layout of the base model's files. On a "
        "machine that can hold the model, open the run with coterie.load and call save_pretrained."
    )


def save_configs(base: Any, source: ModelSource, tokenizer: Any, folder: Path) -> None:
    """Write the configuration, the generation settings and any code that comes with the model."""
    load_generation_config(base, source.name, source.commit)
    stop_at_end_of_turn(base.generation_config, tokenizer)
    with TemporaryDirectory(dir=folder) as scratch:
        base.save_pretrained(scratch, state_dict={})
        for path in Path(scratch).iterdir():
            if ".safetensors" not in path.name:
                path.replace(folder / path.name)
