"""Decides which weights of a model are rounded to integers for generation, and to how many bits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from torch import Tensor, nn

from coterie.llm.models.description import blocks_of, encoder_tensors
from coterie.llm.quantization.integer_rounding import block_size
from coterie.llm.training.lora_targets import expert_weights, routers

END_BITS = 8  # Rounding the embeddings and the head costs the most accuracy.
MIN_SIDE = 32  # Rounding a narrower matrix saves next to nothing.
BLOCK_BYTES = 8  # that a kernel keeps for each block, besides its codes


class Rounding(NamedTuple):
    """How a matrix, or each matrix of a stack, is rounded."""

    bits: int
    block_size: int
    is_transposed: bool  # whether its rows are the inputs

    @property
    def value_bytes(self) -> float:
        """The memory for one value, with its share of the block's scale."""
        return self.bits / 8 + BLOCK_BYTES / self.block_size


def rounding_plan(model: Any, bits: int) -> dict[Tensor, Rounding]:
    """Return the rounding of each parameter that has one. The model may be on the meta device."""
    in_blocks = {each for block in blocks_of(model) for each in block.parameters()}
    # A small error in a router's scores sends a token to another expert.
    kept = encoder_tensors(model).union(
        *(router.parameters() for module in model.modules() for router in routers(module))
    )
    plan = {}
    for weight, is_transposed in _matrices(model):
        own_bits = bits if weight in in_blocks else END_BITS
        size = block_size(weight.shape[-2 if is_transposed else -1], own_bits)
        if size and weight not in kept and min(weight.shape[-2:]) >= MIN_SIDE:
            plan[weight] = Rounding(own_bits, size, is_transposed)
    return plan


def _matrices(model: Any) -> Iterator[tuple[Tensor, bool]]:
    """Yield the weights of linear layers, experts and large tables, and if each is transposed."""
    from transformers.pytorch_utils import Conv1D

    num_tokens = len(model.get_input_embeddings().weight)
    for module in model.modules():
        is_large_table = isinstance(module, nn.Embedding) and 2 * len(module.weight) > num_tokens
        if (is_large_table or isinstance(module, nn.Linear | Conv1D)) and module.weight.ndim == 2:
            yield module.weight, isinstance(module, Conv1D)
        for stack in expert_weights(module):
            yield stack, bool(getattr(module, "is_transposed", False))
