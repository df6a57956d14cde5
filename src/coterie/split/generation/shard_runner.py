"""Prepares the blocks of a shard for the runners of the engine, and chooses one."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.data.pretrained.weights_files import TensorFiles
from coterie.errors import JobError
from coterie.llm.generation.base_engine import model_context_tokens
from coterie.llm.generation.choose_runner import (
    NEW_TOKENS,
    Choice,
    Example,
    example_length,
    first_exact,
    lockstep_choices,
    packable_attention,
    packed_choices,
)
from coterie.llm.generation.compiled_blocks import CompiledBatch, can_compile
from coterie.llm.generation.fused_block import FusedBlock, can_fuse
from coterie.llm.generation.linear import (
    SLICE_VALUES,
    linear_weights,
    only_called,
    replace_linear_layers,
    replaceable_layers,
)
from coterie.llm.generation.runner import example_pass, positions_of
from coterie.llm.generation.scheduler import Chunk
from coterie.llm.generation.slow_weights import slow_weights
from coterie.llm.generation.standard_attention import Attention
from coterie.llm.kernels.packed_matrix import pack_matrices
from coterie.llm.models.description import text_model
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.dependencies.torch_modules import base_model
from coterie.split.generation.packed_head import pack_head
from coterie.split.shards.causal_lm import CausalShard

EXAMPLE_TOKENS = 16  # the number of different tokens in a test


class ShardBlocks:
    """Calls the blocks of a shard. `fused` has either all of them or none."""

    def __init__(self, shard: CausalShard) -> None:
        model: Any = base_model(shard.model)
        self.model = model
        self.modules: Sequence[nn.Module] = shard.blocks
        self.device = shard.device
        self.dtype = shard.dtype
        self.context_tokens = model_context_tokens(model.config.get_text_config())
        self.fused: list[Callable[..., Tensor]] = []
        self._shard = shard
        self._text_model = text_model(self.model)

    def forward(
        self, chunk: Chunk, hidden_1TW: Tensor | None, cache: Any, **options: Any
    ) -> tuple[Tensor, Any]:
        """Continue one sequence, and return the output of the last block and the cache."""
        assert hidden_1TW is not None
        options.pop("logits_to_keep", None)
        if cache is None:
            cache = self._shard.new_cache()
        else:  # Models differ in whether the mask includes the cached tokens, but all accept none.
            options["attention_mask"] = None
        positions_T = torch.tensor(positions_of([chunk]))
        return self._shard.run_blocks(hidden_1TW, positions_T, cache=cache, **options), cache

    def forward_packed(
        self, chunks: Sequence[Chunk], hidden_1TW: Tensor | None, **options: Any
    ) -> Tensor:
        """Compute chunks as one row. The input may be overwritten."""
        assert hidden_1TW is not None
        positions_T = torch.tensor(positions_of(chunks))
        batch = options["packed_batch"]
        if not self.fused and not isinstance(batch, CompiledBatch):
            return self._shard.run_blocks(hidden_1TW, positions_T, **options)
        hidden: Tensor = hidden_1TW.float()
        angles = self._text_model.get_submodule("rotary_emb")(hidden, positions_T[None])
        if isinstance(batch, CompiledBatch):  # The next batch may come before this one is sent.
            return batch.compute(hidden, angles).clone()
        for block in self.fused:
            hidden = block(hidden, position_embeddings=angles, **options)
        return hidden

    def example_input(self, tokens: Sequence[int]) -> Tensor:
        """Return a random hidden state, whose rows depend only on their tokens."""
        return self._shard.random_input(EXAMPLE_TOKENS)[:, [*tokens]]


@torch.inference_mode()
def choose_shard_runner(
    shard: CausalShard, weights: TensorFiles, spare_bytes: Callable[[], int]
) -> Choice:
    """Optimize a shard in place, and return the fastest runner that reproduces its outputs."""
    part = ShardBlocks(shard)
    if shard.device.type == "cpu":
        pack_shard(shard)
    example = _example(part)
    attention = packable_attention(part)
    if shard.device.type == "cpu":
        _pack_blocks(part, spare_bytes, fuses=attention is not None)
        if shard.shard.has_ends and _only_calls_head(part, shard):
            pack_head(part.model, weights)
    if choice := first_exact(part, _choices(part, attention), example):
        return choice.noting(slow_weights(part))
    raise JobError(
        f"Coterie cannot reproduce the outputs of {type(part.model).__name__} with a KV cache. "
        f"Check that its weights are finite, or serve it on one machine. {FLOAT16_REMEDY}"
    )


@torch.no_grad()
def pack_shard(shard: CausalShard) -> None:
    """Give a shard's integer matrices their kernels, and keep layers with outliers accurate."""
    model: Any = base_model(shard.model)
    # The outliers before a head build up over all blocks, so one shard cannot measure them.
    if shard.shard.has_ends and (head := model.get_output_embeddings()) is not None:
        pack_matrices([head], may_round=False)
    positions_T = torch.arange(EXAMPLE_TOKENS)
    pack_matrices(
        [model], lambda: shard.run_blocks(shard.random_input(EXAMPLE_TOKENS), positions_T)
    )


def _choices(part: ShardBlocks, attention: dict[int, Attention] | None) -> Iterator[Choice]:
    compilable = part.modules if can_compile(part.modules) else ()
    yield from packed_choices(part, attention, compilable, release_freed_memory)
    yield from lockstep_choices(part)


def _example(part: ShardBlocks) -> Example:
    """Compute a prompt at once and then single tokens, as `generate` does."""
    num_prompt = example_length(part)
    generator = torch.Generator().manual_seed(0)
    length = num_prompt + NEW_TOKENS - 1
    tokens = tuple(torch.randint(EXAMPLE_TOKENS, (length,), generator=generator).tolist())
    rows = []
    cache = None
    for start, end in itertools.pairwise((0, *range(num_prompt, length + 1))):
        chunk = Chunk(0, start, tokens[start:end], needs_logits=True)
        output_1TW, cache = part.forward(chunk, part.example_input(chunk.tokens), cache)
        rows.append(output_1TW[0, -1])
    return Example(tokens, torch.stack(rows))


def _pack_blocks(part: ShardBlocks, spare_bytes: Callable[[], int], fuses: bool) -> None:
    """Pack the linear layers, unless there is no room for a temporary copy of the largest two."""
    blocks = nn.ModuleList(part.modules)
    layers = map(linear_weights, blocks.modules())
    largest_bytes = max((each.weight_OI.nbytes for each in layers if each), default=0)
    release_freed_memory()
    if 2 * largest_bytes + torch.float32.itemsize * SLICE_VALUES > spare_bytes():
        return
    if fuses and all(map(can_fuse, blocks)):
        for block in blocks:
            part.fused.append(FusedBlock(block))
            release_freed_memory()
        return
    for name in replaceable_layers(
        blocks, lambda: example_pass(part, 2, 1, example_pass(part, 0, 2))
    ):
        replace_linear_layers(blocks, [name])
        release_freed_memory()


def _only_calls_head(part: ShardBlocks, shard: CausalShard) -> bool:
    """Check that the model never reads the weight of its head, which packing removes."""
    head = part.model.get_output_embeddings()
    names = [name for name, each in part.model.named_modules() if each is head]
    hidden_1TW, _ = part.forward(Chunk(0, 0, (0,), True), part.example_input((0,)), None)
    return bool(only_called(part.model, names, lambda: shard.logits(hidden_1TW)))
