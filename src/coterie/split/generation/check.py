"""Tests before any weights are read that stages will be able to generate with an architecture."""

from __future__ import annotations

from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.weights_files import TensorFiles
from coterie.llm.models.skeleton import new_model
from coterie.split.generation.shard_runner import choose_shard_runner
from coterie.split.shards.check import TINY, check_architecture, refusing_failures, tiny_shards
from coterie.split.shards.traits import traits_of


def check_generation(source: ModelSource) -> None:
    """Raise JobError unless a tiny split copy is exact, and each of its stages finds a runner."""
    check_architecture(source, generates=True)
    tiny = traits_of(source).tiny
    with refusing_failures(source, TINY):
        for shard in tiny_shards(tiny, new_model(tiny), trains_all=False):
            choose_shard_runner(shard, TensorFiles({}), spare_bytes=lambda: 0)
