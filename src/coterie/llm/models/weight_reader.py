"""Reads the weights of a whole model or of a shard into their final format, one at a time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from coterie.data.pretrained.errors import contradiction
from coterie.data.pretrained.loading import load_generation_config
from coterie.data.pretrained.mapped_tensors import MappedTensors
from coterie.data.pretrained.model_files import download
from coterie.data.pretrained.weights import ModelSource, StoredTensors, open_weights
from coterie.llm.models.description import blocks_of
from coterie.llm.models.model import MIN_END_BITS
from coterie.llm.models.size import unused_tensors
from coterie.llm.models.skeleton import compute_buffers, empty_model, replace_tensors
from coterie.llm.models.stored_layout import StoredGroup, check_stored, stored_groups
from coterie.llm.quantization.frozen import FrozenWeight, Transposed, freeze, frozen_weight
from coterie.llm.quantization.integer_rounding import round_matrix
from coterie.llm.quantization.quantized import (
    check_bits,
    check_readable,
    is_from_gguf,
    quantization_of,
)
from coterie.llm.quantization.rounded_cache import Matrices, RoundedCache
from coterie.llm.quantization.rounding_plan import Rounding, rounding_plan
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.compute.precision import pretrained_dtype


@dataclass(frozen=True)
class WeightFormat:
    """How parameters are held. Without `bits`, they are ordinary ones that can be trained."""

    bits: int | None
    device: torch.device
    uses_integers: bool = False  # for 8 and 4 bits, instead of the formats of bitsandbytes


def generation_dtype(source: ModelSource, bits: int, device: str) -> torch.dtype:
    """Return the type in which a device generates with weights that are stored in `bits`."""
    stored = source.config.get("dtype")
    if bits < 16 and stored == "float16" and device.startswith("cuda"):
        stored = "bfloat16"  # CUDA's kernel for integers takes no other type.
    return pretrained_dtype(stored, device) if bits <= 16 else torch.float32


def load_frozen(base: ModelSource, held: WeightFormat, trained: ModelSource | None = None) -> Any:
    """Load a whole model for generation, with the values that its shards would have.

    The tensors of `trained` replace those of the base model.
    """
    check_readable(base.name, quantization_of(base.config), "loaded with --bits")
    check_bits(base.name, quantization_of(base.config), held.bits)
    model = empty_model(base, generation_dtype(base, held.bits or 32, str(held.device)))
    compute_buffers(model, {*model.buffers()})
    needed = {*model.state_dict(keep_vars=True).values()}
    loaded = read_weights(model, trained, open_weights(trained), needed, held) if trained else {}
    if needed := needed - loaded.keys():
        if base.files is None:
            download(base.name, base.commit)  # Whole files arrive faster than single tensors.
        weights = open_weights(base)
        check_stored(model, weights.index, needed)
        loaded |= read_weights(model, base, weights, needed, held)
    replace_tensors(model, lambda each: loaded[each] if each in loaded else each.to(held.device))
    load_generation_config(model, base.name, base.commit)
    return model


def needed_groups(
    model: Any, needed: Collection[Tensor], stored_names: Iterable[str]
) -> list[StoredGroup]:
    """Return what has to be read. Large tensors come first, while there is room to convert them."""
    state = model.state_dict(keep_vars=True)
    groups = (each for each in stored_groups(model, stored_names) if state[each.target] in needed)
    return sorted(groups, key=lambda group: -state[group.target].numel())


def read_weights(
    model: Any,
    source: ModelSource,
    weights: StoredTensors,
    needed: Collection[Tensor],
    held: WeightFormat,
) -> dict[Tensor, Tensor]:
    """Return the values for the `needed` tensors of an empty model."""
    state = model.state_dict(keep_vars=True)
    bits = _frozen_bits(model, held)
    rounds = held.uses_integers and held.bits in (4, 8)
    plan = rounding_plan(model, held.bits) if held.bits and rounds else {}
    rounded = RoundedCache(source, held.bits) if held.bits and rounds else None
    tied: dict[Tensor, list[StoredGroup]] = {}
    for group in needed_groups(model, needed, weights.index):
        tied.setdefault(state[group.target], []).append(group)
    if is_gguf := is_from_gguf(source.config):
        packed = [name for first, *_ in tied.values() if first.packed for name in first.sources]
        weights = MappedTensors(weights, packed)
    loaded: dict[Tensor, Tensor] = {}
    for groups in tied.values():
        read = cache(partial(_read_tied, model, weights, groups))  # Cached weights are not read.
        for name in groups[0].describe(model, weights.index):
            empty = state[name]
            if rounded and (rounding := plan.get(empty)):
                matrices = rounded.matrices(name, rounding, partial(_round, read, name, rounding))
                loaded[empty] = _integer_weight(empty, matrices, rounding, held.device)
            else:
                own_bits = bits.get(empty)
                if own_bits and (rounds or is_gguf):  # The rest keeps the precision of the files.
                    own_bits = 32 if read()[name].element_size() > 2 else 16
                loaded[empty] = _converted(empty, read()[name], own_bits, held.device)
    return loaded


def _frozen_bits(model: Any, held: WeightFormat) -> dict[Tensor, int]:
    """Return the bits of the parameters that are frozen, which those of encoders are not."""
    if held.bits is None:
        return {}
    in_blocks = {each for block in blocks_of(model) for each in block.parameters()}
    return {
        each: held.bits if each in in_blocks else max(held.bits, MIN_END_BITS)
        for each in {*model.parameters()} - unused_tensors(model)
    }


def _read_tied(
    model: Any, weights: StoredTensors, groups: Sequence[StoredGroup]
) -> dict[str, Tensor]:
    """Read the first of a parameter's groups, and check that the others have the same values."""
    first, *others = groups
    sums = {g.target: _row_sums(g.load(model, weights.read)[g.target]) for g in others}
    found = first.load(model, weights.read)
    for name, each in sums.items():
        if not each.equal(_row_sums(found[first.target])):
            reason = f"{name} differs from the weights that it is tied to"
            raise contradiction(model.config.name_or_path, reason)
    return found


def _row_sums(values: Tensor) -> Tensor:
    if isinstance(values, FrozenWeight):
        return torch.cat([rows.sum(-1) for rows in values.slices()])
    return values.sum(-1)


def _round(read: Callable[[], dict[str, Tensor]], name: str, rounding: Rounding) -> Matrices:
    """Round on the CPU, so that the values do not depend on the device."""
    release_freed_memory()
    values = read()[name]
    stack = values.reshape(-1, *values.shape[-2:])
    stack = stack.mT if rounding.is_transposed else stack
    return [round_matrix(each.contiguous(), rounding.bits) for each in stack]


def _integer_weight(
    empty: Tensor, matrices: Matrices, rounding: Rounding, device: torch.device
) -> FrozenWeight:
    moved = [(Transposed(each) if rounding.is_transposed else each).to(device) for each in matrices]
    return frozen_weight(moved, empty.shape, torch.empty(0, dtype=empty.dtype, device=device))


def _converted(empty: Tensor, values: Tensor, bits: int | None, device: torch.device) -> Tensor:
    if not isinstance(empty, nn.Parameter):
        return empty.copy_(values).to(device)
    if bits is None and not isinstance(values, FrozenWeight):
        return nn.Parameter(values.to(device, empty.dtype), empty.requires_grad)
    return freeze(values, bits or 32, empty.dtype, device)
