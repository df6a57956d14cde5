"""Measures the loss of a model of any size in one process, with a few of its blocks at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.llm.training.packing import count_labels, pack
from coterie.llm.training.start_adapter import StartAdapter
from coterie.llm.training_data.chat_examples import Example
from coterie.model_split import ModelSize, Shard
from coterie.split.shards.causal_lm import CausalShard, ShardOptions, build_shard
from coterie.split.shards.loading import ENDS
from coterie.split.shards.split_size import split_size

MAX_PIECE_PARAMS = 1 << 28


@torch.no_grad()
def piecewise_loss(
    source: ModelSource, adapter: StartAdapter | None, bits: int | None, examples: Sequence[Example]
) -> float:
    """Return the mean loss with frozen weights in `bits`, as the stages of a run hold them."""
    size = split_size(source, None)
    lora = adapter.lora if adapter else None

    def build(shard: Shard) -> CausalShard:
        options = ShardOptions(bits or size.stored_bits, lora)
        built = build_shard(source, shard, open_weights(source), options)
        if adapter:
            adapter.load_into(built.model, adapter.lora)
        return built

    rows = [*pack(examples, 0)]
    positions = [torch.arange(len(row.tokens_T)) for row in rows]
    ends = build(ENDS)
    hidden = [*map(ends.embed, (row.tokens_T for row in rows), positions)]
    for piece in _pieces(size):
        hidden = [*map(build(piece).run_blocks, hidden, positions)]
    labelled = zip(hidden, rows, strict=True)
    losses = (ends.summed_loss(each, row.positions_L, row.labels_L) for each, row in labelled)
    return sum(map(float, losses)) / count_labels(examples)


def _pieces(size: ModelSize) -> Iterator[Shard]:
    start = 0
    num_blocks = size.whole.stop
    for stop in sorted({cut for cut, _ in size.cut_values if cut} | {num_blocks}):
        piece = Shard(start, stop, has_ends=False)
        if stop == num_blocks or sum(each.params for each in size.parts(piece)) > MAX_PIECE_PARAMS:
            yield piece
            start = stop
