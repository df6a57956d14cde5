"""Computes all blocks of Llama and its relatives in one call to the CPU's kernels.

The program borrows the packed matrices of the model's own layers. The model's code thus keeps
working with the same weights, as the reference and the fallback.
"""

from __future__ import annotations

import itertools
import weakref
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.generation.adapters import Update, lora_update
from coterie.llm.generation.fused_block import PROJECTIONS, Columns, FusedBlock, is_standard_block
from coterie.llm.generation.kv_caches import KvCaches
from coterie.llm.generation.linear import FastLinear, is_peft
from coterie.llm.generation.scheduler import Chunk
from coterie.llm.kernels import block_code
from coterie.llm.kernels.code import FLOAT_BYTES, compiled
from coterie.llm.kernels.packed_matrix import PackedMatrix
from coterie.llm.kernels.product import Panels, Product, add_products, float_panels
from coterie.llm.kernels.program import Program
from coterie.llm.quantization.frozen import FrozenWeight

FEW_ROWS = 4
HEAD_SIZE_UNIT = 8
PADDING = 48  # is more than a panel's, and keeps rows from falling into the same sets of a cache
NO_WINDOW = 1 << 30


class _Layer(NamedTuple):
    """A linear layer, whose outputs are some columns of the product with a matrix."""

    matrix: Panels
    bias_O: Tensor | None
    update: Update | None
    columns: slice


class CompiledBatch(NamedTuple):
    """Stands in for a packed batch. `compute` takes the embeddings and the rotary angles."""

    compute: Callable[[Tensor, tuple[Tensor, Tensor]], Tensor]


def can_compile(blocks: Sequence[Any]) -> bool:
    """Check that all blocks are standard, and that all of their layers have a kernel."""
    return bool(blocks) and all(
        is_standard_block(block)
        and block.self_attn.head_dim % HEAD_SIZE_UNIT == 0
        and all(_layer(block.get_submodule(name)) for name in PROJECTIONS)
        for block in blocks
    )


class CompiledBlocks:
    """Consecutive blocks with their caches. Only one thread may use them."""

    def __init__(self, blocks: Sequence[Any], caches: Sequence[KvCaches]) -> None:
        self._blocks = blocks
        self._caches = caches
        self._steps: dict[int, _Step] = {}

    def __call__(
        self, chunks: Sequence[Chunk], hidden_1TH: Tensor, angles: tuple[Tensor, Tensor]
    ) -> Tensor:
        """Return the output of the last block, which is valid until the next call."""
        num_rows = sum(len(chunk.tokens) for chunk in chunks)
        capacity = FEW_ROWS if num_rows <= FEW_ROWS else max(256, 1 << (num_rows - 1).bit_length())
        if (step := self._steps.get(capacity)) is None:
            step = self._steps[capacity] = _Step(capacity, self._blocks, self._caches)
        hidden_TH = step.hidden[:num_rows].copy_(hidden_1TH[0])
        step.cos[:num_rows] = angles[0][0]
        step.sin[:num_rows] = angles[1][0]
        spans = [span for caches in self._caches for span in _spans(chunks, caches)]
        slots = array("q", itertools.chain.from_iterable(spans))
        step.program.run(num_rows, len(spans) // len(self._caches), slots)
        return hidden_TH[None]

    def clear(self) -> None:
        """Drop the copies of any adapter, whose weights may change while the caches are empty."""
        self._steps = {n: step for n, step in self._steps.items() if not step.has_adapter}


def bypass_blocks(text_model: Any) -> Sequence[nn.Module]:
    """Let a text model take compiled batches and return its blocks, or none if it cannot."""
    blocks = [*getattr(text_model, "layers", ())]
    # Code from another module than the blocks may do anything between them.
    sources = {getattr(text_model.forward, "__module__", None), *(x.__module__ for x in blocks)}
    is_plain = all(isinstance(vars(x).get("forward"), FusedBlock | None) for x in blocks)
    if len(sources - {__name__}) > 1 or not is_plain or not can_compile(blocks):
        return ()
    from transformers.modeling_outputs import BaseModelOutputWithPast

    reference = weakref.ref(text_model)  # A cycle would keep a replaced model in memory.

    def forward(*args: Any, **options: Any) -> Any:
        model: Any = reference()
        if not isinstance(batch := options.get("packed_batch"), CompiledBatch):
            return type(model).forward(model, *args, **options)
        if (hidden := options.get("inputs_embeds")) is None:
            hidden = model.embed_tokens(options["input_ids"])
        angles = model.rotary_emb(hidden, options["position_ids"])
        return BaseModelOutputWithPast(model.norm(batch.compute(hidden, angles)))

    text_model.forward = forward
    return blocks


class _Step:
    """The program of all blocks, with the buffers that it reads."""

    def __init__(self, capacity: int, blocks: Sequence[Any], caches: Sequence[KvCaches]) -> None:
        self.program = Program(capacity)
        self.has_adapter = False
        attention = blocks[0].self_attn
        self.hidden = self._buffer("hidden", attention.config.hidden_size)
        self.cos = self._buffer("cos", attention.head_dim)
        self.sin = self._buffer("sin", attention.head_dim)
        places = {
            index: {
                "group": group,
                "layer": row,
                "window": min(each.window or NO_WINDOW, NO_WINDOW),
            }
            for group, each in enumerate(caches)
            for row, index in enumerate(each.layers)
        }
        for block in blocks:
            self._add_block(block, places[block.self_attn.layer_idx])

    def _add_block(self, block: Any, place: Mapping[str, int]) -> None:
        attention = block.self_attn
        mlp = block.mlp
        epsilon = attention.config.rms_norm_eps
        normed = self._normalized(block.input_layernorm, epsilon)
        heads = self._products(normed, [attention.q_proj, attention.k_proj, attention.v_proj])
        self._products(self._attended(attention, heads, place), [attention.o_proj], self.hidden)
        normed = self._normalized(block.post_attention_layernorm, epsilon)
        gates, values = self._products(normed, [mlp.gate_proj, mlp.up_proj])
        kernel = compiled(block_code.gate, gates.shape[1])
        self.program.add(kernel, self.program.row_tasks, {"gates": gates, "values": values})
        self._products(values, [mlp.down_proj], self.hidden)

    def _normalized(self, norm: Any, epsilon: float) -> Tensor:
        output = self._buffer("normed", width := self.hidden.shape[1])
        arguments = {"source": self.hidden, "weights": _weights(norm, width), "output": output}
        kernel = compiled(block_code.normalize, width, epsilon)
        self.program.add(kernel, self.program.row_tasks, arguments)
        return output

    def _attended(
        self, attention: Any, heads: Sequence[Tensor], place: Mapping[str, int]
    ) -> Tensor:
        program = self.program
        size = attention.head_dim
        num_queries, num_keys, _ = (each.shape[1] // size for each in heads)
        output = self._buffer("attended", num_queries * size)
        # Heads that share their keys read them together, unless that would leave threads idle.
        num_shared = num_queries // num_keys if num_keys >= program.num_threads else 1
        arguments: dict[str, Tensor | int] = {
            **place,
            **dict(zip(("queries", "keys", "values"), heads, strict=True)),
            "cos": self.cos,
            "sin": self.sin,
            "num_queries": num_queries,
            "num_keys": num_keys,
            "num_shared": num_shared,
            "softmax": self._buffer("softmax", num_queries * block_code.STATE_FLOATS),
            "output": output,
        }
        epsilon = None
        if hasattr(attention, "q_norm"):
            epsilon = attention.config.rms_norm_eps
            arguments["queries_norm"] = _weights(attention.q_norm, size)
            arguments["keys_norm"] = _weights(attention.k_norm, size)
        program.add(compiled(block_code.rotate, size, epsilon), program.row_tasks, arguments)
        kernel = compiled(block_code.attend, size, float(attention.scaling))
        program.add(kernel, num_queries // num_shared * program.row_tasks, arguments)
        return output

    def _products(
        self, source: Tensor, modules: Sequence[nn.Module], total: Tensor | None = None
    ) -> list[Tensor]:
        """Apply linear layers to `source`. With `total`, add the only layer's output to it."""
        layers = [layer for each in modules if (layer := _layer(each))]
        outputs: dict[Panels, Tensor] = {}
        first: list[Product] = []
        second: list[Product] = []
        for matrix, bias_O, update, _ in {each.matrix: each for each in layers}.values():
            assert matrix.num_inputs == source.shape[1]
            output = self._buffer(len(outputs), matrix.num_outputs) if total is None else total
            assert matrix.num_outputs == output.shape[1]
            first.append(Product(matrix, source, output, total is not None, bias_O))
            if update is not None:
                self.has_adapter = True
                down, up = (float_panels([each], torch.float32) for each in update)
                if not (down and up):
                    raise ValueError("There is no kernel for the adapter.")
                low_rank = self._buffer(("low rank", len(outputs)), down.num_outputs)
                first.append(Product(down, source, low_rank))
                second.append(Product(up, low_rank, output, accumulates=True))
            outputs[matrix] = output
        add_products(self.program, first)
        add_products(self.program, second)
        return [outputs[each.matrix][:, each.columns] for each in layers]

    def _buffer(self, name: object, width: int) -> Tensor:
        return self.program.buffer(name, width + PADDING)[:, :width]


def _layer(module: Any) -> _Layer | None:
    """Describe a layer, or return None if no kernel can compute it."""
    columns = slice(None)
    if isinstance(module, Columns):
        columns = module.columns
        module = module.joined
    if isinstance(module, FastLinear):
        panels = module.panels
        return None if panels is None else _Layer(panels, module.bias_O, module.update, columns)
    update = lora_update(module) if is_peft(module) else None
    base = module if update is None else module.base_layer
    if type(base) is not nn.Linear or not isinstance(base.weight, FrozenWeight):
        return None
    if not isinstance(matrix := base.weight.matrices[0], PackedMatrix):
        return None
    return _Layer(matrix.multiply, base.bias, update, columns)


def _weights(norm: Any, width: int) -> Tensor:
    weights: Tensor = norm.weight.detach().view(width).to(torch.float32, copy=True)
    return weights


def _spans(chunks: Sequence[Chunk], caches: KvCaches) -> Iterator[tuple[int, ...]]:
    """Tell the attention kernel where each group of new tokens and its KV cache are.

    A group has up to `SPAN_TOKENS` tokens of one sequence, and is described by a `block_code.Span`.
    """
    row = 0
    for chunk in chunks:
        cache, first = caches.room_for(chunk)
        *_, capacity, head_size = cache.shape
        size = len(chunk.tokens)
        assert first <= caches.first_visible(chunk.start)  # The kernels check no bounds.
        assert chunk.start + size <= first + capacity
        address = cache.data_ptr() - first * head_size * FLOAT_BYTES
        for start in range(0, size, block_code.SPAN_TOKENS):
            num_rows = min(block_code.SPAN_TOKENS, size - start)
            yield row + start, num_rows, chunk.start + start, address, capacity
        row += size
