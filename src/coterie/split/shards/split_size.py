"""Describes a language model to the planner, with the places where it can be cut."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import blocks_of
from coterie.llm.models.remembered import remembered
from coterie.llm.models.size import model_size
from coterie.llm.models.skeleton import empty_model, placeholder, replace_tensors
from coterie.model_split import ModelSize, Shard
from coterie.split.shards.causal_lm import CausalShard, ShardOptions
from coterie.split.shards.check import check_architecture, refusing_failures
from coterie.split.shards.traits import traits_of


def split_size(source: ModelSource, lora: LoraSpec | None, generates: bool = False) -> ModelSize:
    """Return the size of a model and its valid cuts, without reading any weights.

    Raises:
        JobError: If the model cannot be split.
    """
    size = model_size(source, lora, generates)
    check_architecture(source, generates)
    return replace(size, cut_values=_cut_values(source))


@remembered
def _cut_values(source: ModelSource) -> tuple[tuple[int, int], ...]:
    model = empty_model(source)
    flow = traits_of(source).flow
    replace_tensors(model, _without_values)
    blocks = blocks_of(model)
    with refusing_failures(source, "a shard of it"):
        columns = CausalShard(model, blocks, Shard(0, 0, False), ShardOptions(), flow).columns
    return tuple((cut, columns.width(cut)) for cut in (0, *flow.cuts))


def _without_values(tensor: Tensor) -> Tensor:
    """Return a stand-in that takes no memory, except for vectors, which a pass may overwrite."""
    values = placeholder(tensor, torch.device("cpu"))
    return values if isinstance(tensor, nn.Parameter) or tensor.ndim > 1 else values.clone()
