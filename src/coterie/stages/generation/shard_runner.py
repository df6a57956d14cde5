"""Runs batches on the blocks of a shard, with the fast paths of the engine where they apply."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from coterie.data.pretrained.weights_files import TensorFiles
from coterie.errors import JobError
from coterie.llm.generation.choose_runner import FLOAT32_TOLERANCE, HALF_TOLERANCE
from coterie.llm.generation.fused_block import FusedBlock, can_fuse
from coterie.llm.generation.linear import (
    SLICE_VALUES,
    linear_weights,
    replace_linear_layers,
)
from coterie.llm.generation.packed_runner import (
    KvCaches,
    PackedBatch,
    cache_shape,
    is_known_architecture,
    use_cached_attention,
)
from coterie.llm.generation.scheduler import Allocate, Batch, Chunk, Release
from coterie.machine.memory_limit import release_freed_memory
from coterie.machine.torch_internals import float16_product
from coterie.machine.torch_modules import base_model
from coterie.shards.causal_lm import CausalShard
from coterie.stages.generation.packed_head import pack_head

PLAIN_CHUNK_TOKENS = 128  # A whole prompt's activations might not fit into memory.
PROBE_SIZES = (5, 3, 1)

_LOGGER = logging.getLogger("coterie.serving")


class ShardRunner(Protocol):
    """Holds the KV caches of a shard."""

    splits_prompts: bool

    def run(self, batch: Batch, hidden_1TH: Tensor) -> Tensor:
        """Return the output of the last block. The input may be overwritten."""

    def clear(self) -> None:
        """Free all caches."""


class PackedShardRunner:
    """Computes all chunks as one row. `fused` has either all of the shard's blocks or none."""

    splits_prompts = True

    def __init__(self, shard: CausalShard, fused: Sequence[FusedBlock]) -> None:
        self._shard, self._fused = shard, fused
        self._model: Any = base_model(shard.model)
        self._unused_mask = use_cached_attention(self._model, shard.device)
        shape = (1, *cache_shape(self._model.config, 0)[1:])
        like = torch.empty(shape, dtype=shard.dtype, device=shard.device)
        # With a tensor for each layer, growing a cache needs little additional memory.
        self._caches = {layer: KvCaches(like) for layer in shard.shard.blocks}

    def run(self, batch: Batch, hidden_1TH: Tensor) -> Tensor:
        for caches in self._caches.values() if batch.changes else ():
            caches.apply(batch.changes)
            release_freed_memory()
        packed = _LayeredBatch(batch.chunks, self._caches)
        positions_T = torch.cat([_positions(chunk) for chunk in batch.chunks])
        if not self._fused:
            return self._shard.run_blocks(
                hidden_1TH, positions_T, packed_batch=packed, attention_mask=self._unused_mask
            )
        hidden_1TH = hidden_1TH.float()
        angles = self._model.base_model.rotary_emb(hidden_1TH, positions_T[None])
        for block in self._fused:
            hidden_1TH = block(hidden_1TH, packed_batch=packed, position_embeddings=angles)
        return hidden_1TH

    def clear(self) -> None:
        for caches in self._caches.values():
            caches.tensors.clear()


class _LayeredBatch:
    """Acts as a `PackedBatch` whose layers have separate caches."""

    def __init__(self, chunks: Sequence[Chunk], caches: Mapping[int, KvCaches]) -> None:
        self._layers = {layer: PackedBatch(chunks, each.tensors) for layer, each in caches.items()}
        self.num_tokens = sum(len(chunk.tokens) for chunk in chunks)
        self.rotation: tuple[Tensor, Tensor] | None = None

    def attend(self, layer: int, *arguments: Any) -> Tensor:
        return self._layers.pop(layer).attend(0, *arguments)


class PlainShardRunner:
    """Computes one sequence at a time, with the model's own cache."""

    splits_prompts = False  # Its caches cannot be copied for another sequence.

    def __init__(self, shard: CausalShard) -> None:
        self._shard = shard
        self._caches: dict[int, Any] = {}

    def run(self, batch: Batch, hidden_1TH: Tensor) -> Tensor:
        for change in batch.changes:
            if isinstance(change, Release):
                self._caches.pop(change.id, None)
        outputs, start = [], 0
        for chunk in batch.chunks:
            if chunk.start == 0:
                self._caches[chunk.id] = self._shard.new_cache()
            for positions in torch.split(_positions(chunk), PLAIN_CHUNK_TOKENS):
                rows = hidden_1TH[:, start : start + len(positions)]
                outputs.append(
                    self._shard.run_blocks(rows, positions, cache=self._caches[chunk.id])
                )
                start += len(positions)
        return torch.cat(outputs, 1)

    def clear(self) -> None:
        self._caches.clear()


@torch.inference_mode()
def choose_shard_runner(
    shard: CausalShard, weights: TensorFiles, spare_bytes: Callable[[], int]
) -> ShardRunner:
    """Optimize a shard in place, and return the fastest runner that reproduces its outputs."""
    model: Any = base_model(shard.model)
    if not is_known_architecture(model):  # `check_architecture` has tested the plain path.
        return PlainShardRunner(shard)
    shape = (1, sum(PROBE_SIZES), model.config.hidden_size)
    probe_1TH = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(shard.device)
    expected_1TH = shard.run_blocks(probe_1TH.clone(), torch.arange(shape[1]))
    fused: list[FusedBlock] = []
    if shard.device.type == "cpu" and float16_product(torch.ones(1, 1)) is not None:
        fused = _pack_blocks(shard.blocks, spare_bytes)
        if shard.shard.has_ends:
            pack_head(model, weights)
    tolerance = FLOAT32_TOLERANCE if shard.dtype.itemsize >= 4 else HALF_TOLERANCE
    runners: list[ShardRunner] = [PackedShardRunner(shard, fused), PlainShardRunner(shard)]
    for runner in runners:
        try:
            error = (_replay(runner, probe_1TH.clone()) - expected_1TH).abs().max()
        except Exception:  # Another version of transformers can fail in any way.
            _LOGGER.debug("%s failed.", type(runner).__name__, exc_info=True)
            continue
        if error <= tolerance * (expected_1TH.max() - expected_1TH.min()):
            return runner
    raise JobError(
        f"Coterie cannot reproduce the outputs of {type(model).__name__} with a KV cache. Check "
        "that its weights are finite."
    )


def _pack_blocks(blocks: Sequence[nn.Module], spare_bytes: Callable[[], int]) -> list[FusedBlock]:
    """Pack the linear layers, unless there is no room for a temporary copy of the largest two."""
    layers = (linear_weights(part) for block in blocks for part in block.modules())
    largest_bytes = max((each.weight_OI.nbytes for each in layers if each), default=0)
    release_freed_memory()
    if 2 * largest_bytes + torch.float32.itemsize * SLICE_VALUES > spare_bytes():
        return []
    fused, fuses = [], all(map(can_fuse, blocks))
    for block in blocks:
        if fuses:
            fused.append(FusedBlock(block))
        else:
            replace_linear_layers(block)
        release_freed_memory()
    return fused


def _replay(runner: ShardRunner, probe_1TH: Tensor) -> Tensor:
    """Return the outputs for a sequence that is computed in chunks, and beside another one."""
    outputs, start = [], 0
    for index, rows in enumerate(torch.split(probe_1TH, list(PROBE_SIZES), 1)):
        size = rows.shape[1]
        changes = Allocate(0, index + 1, 0, index), Allocate(1, start + size, 1, start)
        chunks = Chunk(0, index, (0,), True), Chunk(1, start, (0,) * size, True)
        outputs.append(
            runner.run(Batch(changes, chunks), torch.cat([-rows[:, :1], rows], 1))[:, 1:]
        )
        start += size
    runner.clear()
    return torch.cat(outputs, 1)


def _positions(chunk: Chunk) -> Tensor:
    return torch.arange(chunk.start, chunk.start + len(chunk.tokens))
