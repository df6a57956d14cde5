"""Loads the weights of one shard of a causal language model, one tensor at a time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.data.pretrained.weights import ModelSource, StoredTensors
from coterie.llm.models.description import blocks_of
from coterie.llm.models.model import adapter_weights, initialize_adapter
from coterie.llm.models.size import unused_tensors
from coterie.llm.models.skeleton import (
    compute_buffers,
    empty_model,
    placeholder,
    replace_tensors,
    tensors_of,
    with_empty_adapter,
)
from coterie.llm.models.stored_layout import StoredGroup, check_stored
from coterie.llm.models.weight_reader import WeightFormat, needed_groups, read_weights
from coterie.model_split import Shard
from coterie.split.shards.options import ShardOptions

ENDS = Shard(0, 0, has_ends=True)


def own_groups(model: Any, shard: Shard, stored_names: Iterable[str]) -> list[StoredGroup]:
    """Return what a shard reads, in that order."""
    return needed_groups(model, _held_tensors(model, shard), stored_names)


def load_shard(
    source: ModelSource, shard: Shard, weights: StoredTensors, options: ShardOptions
) -> tuple[Any, list[nn.Module]]:
    """Return a model that has only the weights of a shard, and the list of all its blocks."""
    device = torch.device(options.device)
    base = empty_model(source, torch.float32 if options.trains_all else options.dtype)
    compute_buffers(base, _held_tensors(base, shard) & {*base.buffers()})
    check_stored(base, weights.index, _held_tensors(base, shard))
    held = WeightFormat(None if options.trains_all else options.bits, device, options.uses_integers)
    loaded = read_weights(base, source, weights, _held_tensors(base, shard), held)
    model = with_empty_adapter(base, options.lora)
    blocks = blocks_of(model)
    if options.lora is not None:
        for tensor in own_tensors(model, blocks, shard) & {*adapter_weights(model).values()}:
            loaded[tensor] = nn.Parameter(torch.empty(tensor.shape, device=device))
    empty_other_blocks(blocks, shard)

    def filled(tensor: Tensor) -> Tensor:
        if tensor in loaded:  # A few constructors create parameters outside the meta device.
            return loaded[tensor]
        return placeholder(tensor, device) if tensor.is_meta else tensor.to(device)

    replace_tensors(model, filled)
    if options.lora is not None:
        initialize_adapter(model, options.seed, options.lora.tokens or ())
    return model.eval(), blocks


def own_tensors(model: nn.Module, blocks: Sequence[nn.Module], shard: Shard) -> set[Tensor]:
    """Return the tensors that a shard holds. Every shard needs the buffers outside the blocks."""
    in_blocks = {tensor for block in blocks for tensor in tensors_of(block)}
    outside = set(tensors_of(model) if shard.has_ends else model.buffers()) - in_blocks
    return outside.union(*(tensors_of(blocks[index]) for index in shard.blocks))


def _held_tensors(model: nn.Module, shard: Shard) -> set[Tensor]:
    return own_tensors(model, blocks_of(model), shard) - unused_tensors(model)


def empty_other_blocks(blocks: Sequence[nn.Module], shard: Shard) -> None:
    """Remove the layers of other shards' blocks. The blocks remain, so that no name changes."""
    for index, block in enumerate(blocks):
        if index not in shard.blocks:
            for name, _ in [*block.named_children()]:
                delattr(block, name)
