"""Describes the quantized block of Llama and its relatives as one graph for ONNX Runtime.

The graph has three phases, which its inputs `projects`, `attends` and `finishes` switch on. One
sequence needs a single run. Several share the first and last phase, and attend one at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.generation.adapters import Update, lora_update
from coterie.llm.generation.linear import is_peft
from coterie.llm.kernels.graph import CONTRIB, Branch, Graph, Session
from coterie.llm.kernels.product import Kernel, add_product, kernel_for
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.llm.quantization.integer_matrix import IntegerMatrix

INPUTS = {
    **dict.fromkeys(("projects", "attends", "finishes"), torch.bool),
    "hidden": torch.float32,  # (1, tokens, width)
    "given": torch.float32,  # the output of the previous phase, if that is switched off
    "rows": torch.int64,  # the tokens that attend
    "kept": torch.int64,  # those of their outputs that are not padding
    **dict.fromkeys(("cos", "sin"), torch.float32),  # (1, rows, head size / 2)
    **dict.fromkeys(("keys", "values"), torch.float32),  # (1, heads, capacity, head size)
    **dict.fromkeys(("last", "length"), torch.int32),  # of the cache once it has the new tokens
}


class IntegerLayer(NamedTuple):
    """A linear layer whose weight is an integer matrix, with its LoRA adapter if it has one."""

    matrix: IntegerMatrix
    kernel: Kernel
    bias_O: Tensor | None
    update: Update | None


class CompiledBlock(NamedTuple):
    """A block's session, and the names of its outputs."""

    session: Session
    projected: str
    attended: str
    keys: str
    values: str
    hidden: str


def integer_layer(layer: Any) -> IntegerLayer | None:
    """Describe a layer, or return None if the graph cannot compute it."""
    update = lora_update(layer) if is_peft(layer) else None
    base = layer if update is None else layer.base_layer
    if type(base) is not nn.Linear or not isinstance(base.weight, FrozenWeight):
        return None
    matrix = base.weight.matrices[0]
    if not isinstance(matrix, IntegerMatrix) or not (kernel := kernel_for(matrix)):
        return None
    return IntegerLayer(matrix, kernel, base.bias, update)


def compile_block(
    block: Any, layers: Mapping[str, IntegerLayer], window: int | None
) -> CompiledBlock:
    """Compile a block whose linear layers are given by the last part of their names."""
    graph = Graph(**INPUTS)
    phases = _Phases(graph, block, layers)

    def passing(*names: str) -> Branch:
        return lambda: [graph.op("Identity", name) for name in names]

    (projected,) = graph.choose("projects", phases.project, passing("given"))
    attended, keys, values = graph.choose(
        "attends", lambda: phases.attend(projected, window), passing("given", "keys", "values")
    )
    (hidden,) = graph.choose("finishes", lambda: phases.finish(attended), passing("cos"))
    outputs = [projected, attended, keys, values, hidden]
    return CompiledBlock(graph.compile(outputs), *outputs)


class _Phases:
    def __init__(self, graph: Graph, block: Any, layers: Mapping[str, IntegerLayer]) -> None:
        self._graph = graph
        self._op = graph.op
        self._block = block
        self._layers = layers
        self._attention = block.self_attn
        self._config = block.self_attn.config

    def project(self) -> list[str]:
        normed = self._norm("hidden", self._block.input_layernorm)
        parts = [self._linear(normed, f"{each}_proj") for each in "qkv"]
        return [self._op("Concat", *parts, axis=2)]

    def attend(self, projected: str, window: int | None) -> list[str]:
        num_queries = self._config.num_attention_heads
        num_keys = self._config.num_key_value_heads
        widths = torch.tensor([num_queries, num_keys, num_keys]) * self._attention.head_dim
        rows = self._op("Gather", projected, "rows", axis=1)
        query, key, value = self._graph.multi_op(3, "Split", rows, widths, axis=2)
        attended, *cache = self._graph.multi_op(
            3,
            "GroupQueryAttention",
            self._rotated(query, "q_norm", num_queries),
            self._rotated(key, "k_norm", num_keys),
            *(value, "keys", "values", "last", "length"),
            domain=CONTRIB,
            num_heads=num_queries,
            kv_num_heads=num_keys,
            scale=float(self._attention.scaling),
            local_window_size=window or -1,
        )
        return [self._op("Gather", attended, "kept", axis=1), *cache]

    def finish(self, attended: str) -> list[str]:
        hidden = self._op("Add", "hidden", self._linear(attended, "o_proj"))
        normed = self._norm(hidden, self._block.post_attention_layernorm)
        # With this factor, the operator computes SiLU.
        gate = self._op("QuickGelu", self._linear(normed, "gate_proj"), domain=CONTRIB, alpha=1.0)
        gated = self._op("Mul", gate, self._linear(normed, "up_proj"))
        return [self._op("Add", hidden, self._linear(gated, "down_proj"))]

    def _rotated(self, heads: str, norm_name: str, num_heads: int) -> str:
        if (norm := getattr(self._attention, norm_name, None)) is not None:
            apart = self._op("Reshape", heads, torch.tensor([0, 0, num_heads, -1]))
            heads = self._op("Reshape", self._norm(apart, norm), torch.tensor([0, 0, -1]))
        return self._op("RotaryEmbedding", heads, "cos", "sin", num_heads=num_heads)

    def _norm(self, rows: str, norm: Any) -> str:
        epsilon = float(self._config.rms_norm_eps)
        return self._op("RMSNormalization", rows, norm.weight.float(), epsilon=epsilon)

    def _linear(self, rows: str, name: str) -> str:
        matrix, kernel, bias_O, update = self._layers[name]
        output = add_product(self._graph, rows, matrix, kernel)
        if update is not None:
            low_rank = self._op("MatMul", rows, update.down_RI.T)
            output = self._op("Add", output, self._op("MatMul", low_rank, update.up_OR.T))
        return output if bias_O is None else self._op("Add", output, bias_O.float())
