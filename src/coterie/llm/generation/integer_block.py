"""Runs the quantized block of Llama and its relatives in ONNX Runtime, attention included.

Rounding activations to 8 bits magnifies a difference in the last bit of a float. An odd number of
tokens is therefore padded, so that each token passes through the same kernels in any batch.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.generation.block_graph import INPUTS, IntegerLayer, compile_block
from coterie.llm.generation.packed_runner import PackedBatch
from coterie.llm.kernels.graph import Run

MIN_QUERIES = 2
MAX_KEPT_BUFFERS = 6
MAX_KEPT_TOKENS = 32

_ZEROS = {name: torch.zeros(1, dtype=dtype, device="cpu") for name, dtype in INPUTS.items()}
_TRUE = torch.ones(1, dtype=torch.bool, device="cpu")


class IntegerBlock:
    """Replaces the `forward` method of a block. Ordinary calls still use the model's attention."""

    def __init__(self, block: Any, layers: Mapping[str, IntegerLayer], window: int | None) -> None:
        self.window = window
        self.kernels = {layer.kernel for layer in layers.values()}
        self._graph = compile_block(block, layers, window)
        self._attention = block.self_attn
        self.layer: int = block.self_attn.layer_idx
        self._widths = [layers[f"{each}_proj"].matrix.shape[0] for each in "qkv"]
        self._min_rows = max(2 if each.update else each.kernel.min_rows for each in layers.values())

    def install(self, block: Any) -> None:
        """Drop the weights that the session has packed. The block's own `forward` then fails."""
        bounds = itertools.pairwise(itertools.accumulate(self._widths, initial=0))
        for name, (start, end) in zip("qkv", bounds, strict=True):
            setattr(self._attention, f"{name}_proj", _Columns(start, end))
        self._attention.o_proj = nn.Identity()
        block.mlp = None

    def __call__(self, hidden_BTH: Tensor, **options: Any) -> Tensor:
        """Return the block's output. That of a packed batch is valid until the next batch."""
        batch: PackedBatch | None = options.get("packed_batch")
        if batch is None:
            return self._ordinary(hidden_BTH, options)
        buffers: _Buffers | None = batch.shared.get(key := (self._min_rows, self.window))
        if buffers is None:
            buffers = batch.shared[key] = self._buffers(batch, hidden_BTH.shape[2])
            buffers.set_positions(batch.num_cached(self.layer), *options["position_embeddings"])
        if hidden_BTH is not buffers.result:
            buffers.result.copy_(hidden_BTH)
            buffers.hidden[:, -1] = hidden_BTH[:, -1]
        # Binding costs a tenth of a small model's step, so it is repeated only if a cache moves.
        row, caches = batch.caches(self.layer)
        places = [(each.data_ptr(), each.shape) for each in caches]
        if (bound := buffers.bound.get(self)) is None or bound[0] != places:
            runs = [*self._bind(buffers, [each[row] for each in caches])]
            bound = buffers.bound[self] = places, runs
        for run in bound[1]:
            run()
        return buffers.result

    def _buffers(self, batch: PackedBatch, width: int) -> _Buffers:
        """Return the buffers of a recent batch with chunks of the same sizes, or new ones."""
        key = (self._min_rows, self.window, *batch.sizes)
        widths = self._widths
        buffers: _Buffers = batch.recent.pop(key, None) or _Buffers(
            batch.sizes, self._min_rows, (width, sum(widths), widths[0]), self._attention.head_dim
        )
        if batch.num_tokens <= MAX_KEPT_TOKENS:
            batch.recent[key] = buffers
        if len(batch.recent) > MAX_KEPT_BUFFERS:
            del batch.recent[next(iter(batch.recent))]
        return buffers

    def _bind(self, buffers: _Buffers, caches: Sequence[Tensor]) -> Iterator[Run]:
        graph = self._graph
        hidden = buffers.hidden
        is_single = len(caches) == 1
        if not is_single:
            yield self._projection(hidden, buffers.projected)
        for (own, inputs), cache in zip(buffers.chunks, caches, strict=True):
            keys, values = cache.chunk(2, 1)
            outputs = {graph.keys: keys, graph.values: values}
            if is_single:
                outputs[graph.hidden] = hidden
                common = _inputs("projects", "attends", "finishes", hidden=hidden)
            else:
                outputs[graph.attended] = buffers.attended[:, own]
                common = _inputs("attends", given=buffers.projected[:, own])
            yield graph.session.bind(outputs, common | inputs | {"keys": keys, "values": values})
        if not is_single:
            yield self._finish(hidden, buffers.attended)

    def _projection(self, hidden: Tensor, projected: Tensor) -> Run:
        inputs = _inputs("projects", hidden=hidden)
        return self._graph.session.bind({self._graph.projected: projected}, inputs)

    def _finish(self, hidden: Tensor, attended: Tensor) -> Run:
        inputs = _inputs("finishes", hidden=hidden, given=attended)
        return self._graph.session.bind({self._graph.hidden: hidden}, inputs)

    def _ordinary(self, hidden_BTH: Tensor, options: Mapping[str, Any]) -> Tensor:
        hidden = hidden_BTH.detach().clone(memory_format=torch.contiguous_format)
        projected = hidden.new_empty(*hidden.shape[:2], sum(self._widths))
        self._projection(hidden, projected)()
        attended = self._attention(hidden_states=projected, **options)[0].contiguous()
        self._finish(hidden, attended)()
        return hidden


class _Buffers:
    """The tensors in which all blocks compute a batch. Padding repeats a chunk's last token."""

    def __init__(
        self, sizes: Sequence[int], min_rows: int, widths: Sequence[int], head_size: int
    ) -> None:
        num_rows = sum(sizes) + sum(sizes) % min_rows
        self.hidden, self.projected, self.attended = (torch.zeros(1, num_rows, w) for w in widths)
        self.result = self.hidden[:, : sum(sizes)]
        self.bound: dict[IntegerBlock, tuple[object, list[Run]]] = {}
        self.chunks: list[tuple[slice, dict[str, Tensor]]] = []
        for end, size in zip(itertools.accumulate(sizes), sizes, strict=True):
            rows = torch.arange(max(size, MIN_QUERIES)).clamp_(max=size - 1)
            kept = torch.arange(num_rows if len(sizes) == 1 else size).clamp_(max=size - 1)
            inputs = {"rows": rows, "kept": kept}
            inputs["cos"], inputs["sin"] = torch.empty(2, 1, len(rows), head_size // 2)
            inputs["last"], inputs["length"] = torch.empty(2, 1, dtype=torch.int32)
            self.chunks.append((slice(end - size, end), inputs))

    def set_positions(self, num_cached: Sequence[int], cos_1TD: Tensor, sin_1TD: Tensor) -> None:
        for (own, inputs), start in zip(self.chunks, num_cached, strict=True):
            _, num_rows, width = inputs["cos"].shape
            inputs["cos"].copy_(cos_1TD[:, own, :width])
            inputs["sin"].copy_(sin_1TD[:, own, :width])
            inputs["last"].fill_(start + num_rows - 1)
            inputs["length"].fill_(start + num_rows)


class _Columns(nn.Module):
    """Stands in for a projection, and selects its part of what the session has computed."""

    def __init__(self, start: int, end: int) -> None:
        super().__init__()
        self._columns = slice(start, end)

    def forward(self, projected: Tensor) -> Tensor:
        return projected[..., self._columns].contiguous()


def _inputs(*phases: str, **values: Tensor) -> dict[str, Tensor]:
    """Switch on some phases. A session needs all inputs, also those that it does not read."""
    return _ZEROS | dict.fromkeys(phases, _TRUE) | values
