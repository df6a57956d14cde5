"""Estimates the activations that autograd keeps for a block, from a model on the meta device."""

from __future__ import annotations

import logging
import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.training.fused_layers import is_rms_norm
from coterie.machine.dependencies.torch_modules import embedding_weights

COMPOSITE_ACTIVATIONS = ("NewGELUActivation", "FastGELUActivation")  # each step saves a tensor
FEW_TOKENS = 2
MANY_TOKENS = 256

_LOGGER = logging.getLogger(__name__)


class Saved(NamedTuple):
    """The values that are kept for the backward pass."""

    token_values: int
    row_values: int = 0  # Recurrent layers pad a row of tokens to a whole number of chunks.


class SavedValues:
    """Estimates blocks from the shapes of their matrices, and measures their recurrent layers."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._measured: dict[object, Saved | None] = {}

    def of(self, block: nn.Module, adapted: nn.Module) -> Saved:
        """Return what a block saves outside of its experts. `adapted` is the block with LoRA."""
        token_values = self._estimate(block, adapted)
        row_values = 0
        for name, layer in block.named_modules():
            is_recurrent = any(isinstance(child, nn.Conv1d) for child in layer.children())
            if is_recurrent and (saved := self._measure(layer, adapted.get_submodule(name))):
                token_values += max(0, saved.token_values - sum(self._sides(layer)))
                row_values += saved.row_values
        return Saved(token_values, row_values)

    def mixed_values(self, block: nn.Module, adapted: nn.Module) -> int:
        """Return what autocast adds for each token, in units of 16 bits.

        Each trained layer keeps its own cast of its input, and trained norms keep float32 values.
        A fused norm keeps only its input, and a frozen one gives the layers 16 bits to share.
        """
        is_full = adapted is block
        layers = {n: each for n, each in adapted.named_modules() if isinstance(each, nn.Linear)}
        inputs = [each.in_features for n, each in layers.items() if is_full or ".lora_A." in n]
        casts = sum(inputs) - max(inputs, default=0)
        norms = [each for each in block.modules() if "Norm" in type(each).__name__]
        if norms and all(map(is_rms_norm, norms)):
            return casts - len(norms) * self._width if is_full else 0
        return casts + is_full * len(norms) * self._width

    def _sides(self, module: nn.Module) -> list[int]:
        """One side of each matrix is the hidden state, and the values on the other are saved."""
        shapes = [
            each.shape
            for each in {*module.parameters()} - embedding_weights(module)
            if each.ndim == 2
        ]
        return [rows if columns == self._width else columns for rows, columns in shapes]

    def _estimate(self, block: nn.Module, adapted: nn.Module) -> int:
        sides = self._sides(block)
        kinds = [type(module).__name__ for module in block.modules()]
        num_steps = 3 if any(kind in COMPOSITE_ACTIVATIONS for kind in kinds) else 1
        per_norm = 3 if adapted is block else 2  # a trained norm also saves the normalized values
        saved = sum(sides) + num_steps * max(sides, default=0)
        saved += per_norm * self._width * sum("Norm" in kind for kind in kinds)
        for name, layer in adapted.named_modules():
            if isinstance(layer, nn.Linear) and ".lora_A." in name:
                dropout = adapted.get_submodule(name.replace("lora_A", "lora_dropout"))
                saved += 2 * layer.in_features if isinstance(dropout, nn.Dropout) else 0
        return saved

    def _measure(self, layer: nn.Module, adapted: nn.Module) -> Saved | None:
        key = type(layer), tuple(each.shape for each in adapted.parameters())
        if key not in self._measured:
            try:
                few, many = (self._count_saved(adapted, n) for n in (FEW_TOKENS, MANY_TOKENS))
                self._measured[key] = Saved(math.ceil(many / MANY_TOKENS), few)
            except Exception:  # The layer may need further arguments, or a GPU's kernel.
                _LOGGER.debug("%s cannot be measured.", type(layer).__name__, exc_info=True)
                self._measured[key] = None
        return self._measured[key]

    def _count_saved(self, layer: nn.Module, num_tokens: int) -> int:
        storages: dict[torch.UntypedStorage, int] = {}

        def record(tensor: Tensor) -> None:
            storage = tensor.untyped_storage()
            storages[storage] = storage.nbytes() // torch.float32.itemsize

        with (
            torch.inference_mode(False),
            torch.enable_grad(),
            torch.autograd.graph.saved_tensors_hooks(record, lambda each: each),
        ):
            layer(torch.empty(1, num_tokens, self._width, device="meta", requires_grad=True))
        weights = {each.untyped_storage() for each in layer.parameters()}
        return sum(count for storage, count in storages.items() if storage not in weights)
