"""Runs the quantized block of Llama and its relatives in ONNX Runtime, attention included.

Rounding activations to 8 bits magnifies a difference in the last bit of a float. Single tokens are
therefore padded, so that they pass through the same kernels as those of a larger batch.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.generation.block_graph import INPUTS, IntegerLayer, compile_block
from coterie.llm.generation.packed_runner import PackedBatch
from coterie.llm.kernels.graph import share

MIN_QUERIES = 2


class IntegerBlock:
    """Replaces the `forward` method of a block. Ordinary calls still use the model's attention."""

    def __init__(self, block: Any, layers: Mapping[str, IntegerLayer], window: int | None) -> None:
        self.window, self.kernels = window, {layer.kernel for layer in layers.values()}
        self._graph, self._attention = compile_block(block, layers, window), block.self_attn
        self.layer: int = block.self_attn.layer_idx
        self._widths = [layers[f"{each}_proj"].matrix.shape[0] for each in "qkv"]
        self._min_rows = max(2 if each.update else each.kernel.min_rows for each in layers.values())

    def install(self, block: Any) -> None:
        """Drop the weights that the session has packed. The block's own `forward` then fails."""
        bounds = itertools.pairwise(itertools.accumulate(self._widths, initial=0))
        for name, (start, end) in zip("qkv", bounds, strict=True):
            setattr(self._attention, f"{name}_proj", _Columns(start, end))
        self._attention.o_proj, block.mlp = nn.Identity(), None

    def __call__(self, hidden_BTH: Tensor, **options: Any) -> Tensor:
        batch: PackedBatch | None = options.get("packed_batch")
        if batch is None:
            return self._ordinary(hidden_BTH, options)
        key = (self._min_rows, self.window)
        if (work := batch.shared.get(key)) is None:
            work = batch.shared[key] = self._prepare(hidden_BTH, batch, options)
        if hidden_BTH is not work.result:
            work.hidden.copy_(hidden_BTH)
        graph, run = self._graph, self._graph.session.run_into
        if not work.is_single:
            run({graph.projected: work.projected}, work.projecting)
        for (inputs, output), cache in zip(work.attending, batch.caches(self.layer), strict=True):
            keys, values = map(share, cache)
            name = graph.hidden if work.is_single else graph.attended
            outputs = {name: output, graph.keys: keys, graph.values: values}
            run(outputs, {**inputs, "keys": keys, "values": values})
        if not work.is_single:
            run({graph.hidden: work.finishing["hidden"]}, work.finishing)
        result: Tensor = work.result
        return result

    def _ordinary(self, hidden_BTH: Tensor, options: Mapping[str, Any]) -> Tensor:
        graph, rows = self._graph, hidden_BTH.shape[:2]
        hidden = share(_as_one_row(hidden_BTH))
        projected = hidden_BTH.new_empty(1, rows.numel(), sum(self._widths))
        graph.session.run_into(
            {graph.projected: share(projected)}, _inputs("projects", hidden=hidden)
        )
        attended = self._attention(hidden_states=projected.view(*rows, -1), **options)[0]
        inputs = _inputs("finishes", hidden=hidden, given=share(_as_one_row(attended)))
        result = hidden_BTH.new_empty(hidden_BTH.shape)
        graph.session.run_into({graph.hidden: share(_as_one_row(result))}, inputs)
        return result

    def _prepare(self, hidden_1TH: Tensor, batch: PackedBatch, options: Mapping[str, Any]) -> _Work:
        num_rows, spans = max(batch.num_tokens, self._min_rows), batch.spans(self.layer)
        hidden, projected, attended = (
            hidden_1TH.new_empty(1, num_rows, width)
            for width in (hidden_1TH.shape[2], sum(self._widths), self._widths[0])
        )
        shared, attending, start = share(hidden), [], 0
        for num_cached, size in spans:
            own, start = slice(start, start + size), start + size
            angles = [each[:, own] for each in options["position_embeddings"]]
            if len(spans) == 1:
                inputs = _inputs("projects", "attends", "finishes", hidden=shared)
                attending.append((inputs | _sequence(num_cached, angles, num_rows), shared))
            else:
                inputs = _inputs("attends", given=share(projected[:, own]))
                inputs |= _sequence(num_cached, angles, size)
                attending.append((inputs, share(attended[:, own])))
        return _Work(
            hidden,
            hidden[:, : batch.num_tokens],
            share(projected),
            _inputs("projects", hidden=shared),
            attending,
            _inputs("finishes", hidden=shared, given=share(attended)),
        )


class _Work(NamedTuple):
    """The buffers and inputs of one forward pass, which all of its blocks use in turn."""

    hidden: Tensor
    result: Tensor  # `hidden` without its padding
    projected: Any
    projecting: dict[str, Any]
    attending: list[tuple[dict[str, Any], Any]]  # the inputs and the output for each sequence
    finishing: dict[str, Any]

    @property
    def is_single(self) -> bool:
        return len(self.attending) == 1


class _Columns(nn.Module):
    """Stands in for a projection, and selects its part of what the session has computed."""

    def __init__(self, start: int, end: int) -> None:
        super().__init__()
        self._columns = slice(start, end)

    def forward(self, projected: Tensor) -> Tensor:
        return projected[..., self._columns].contiguous()


def _sequence(num_cached: int, angles: list[Tensor], num_kept: int) -> dict[str, Any]:
    """Return the inputs with which a chunk attends. Padding repeats its last token."""
    _, size, head_size = angles[0].shape
    rows = torch.arange(max(size, MIN_QUERIES)).clamp_(max=size - 1)
    cos, sin = (each[..., : head_size // 2].index_select(1, rows) for each in angles)
    length = torch.tensor([num_cached + len(rows)], dtype=torch.int32)
    inputs = {"rows": rows, "kept": rows[:num_kept], "cos": cos, "sin": sin}
    return {n: share(each) for n, each in {**inputs, "last": length - 1, "length": length}.items()}


def _inputs(*phases: str, **values: Any) -> dict[str, Any]:
    return _placeholders(phases) | values


@functools.cache
def _placeholders(phases: tuple[str, ...]) -> dict[str, Any]:
    """Switch on some phases. A session needs all inputs, also those that it does not read."""
    return {n: share(torch.tensor([n in phases], dtype=dtype)) for n, dtype in INPUTS.items()}


def _as_one_row(values_BTW: Tensor) -> Tensor:
    return values_BTW.detach().contiguous().view(1, -1, values_BTW.shape[2])
