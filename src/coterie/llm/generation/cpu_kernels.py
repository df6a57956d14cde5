"""Moves the integer matrices of a model or shard to the fastest kernels that compute them right."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.generation.block_graph import IntegerLayer, integer_layer
from coterie.llm.generation.fused_block import PROJECTIONS, is_standard_block
from coterie.llm.generation.integer_block import IntegerBlock
from coterie.llm.generation.runner import ModelPart, Runner, all_modules
from coterie.llm.generation.scheduler import Batch
from coterie.llm.kernels.packed_matrix import pack_matrices, packed_kernels
from coterie.llm.kernels.product import is_close
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.machine.mapped_files import release_mapped_pages
from coterie.machine.memory_limit import release_freed_memory
from coterie.machine.onnx_runtime import without_torch_workers

FEW_TOKENS = 32
HEAD_SIZE_UNIT = 8  # of the runtime's attention
TOLERANCE = 0.05  # of what a block adds to its input

_LOGGER = logging.getLogger("coterie.serving")


class KernelRunner:
    """Wraps a runner, and leaves the cores to the kernels while it computes a small batch."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self.layout = runner.layout

    def run(self, batch: Batch, hidden_1TW: Tensor | None = None) -> Tensor:
        """Compute a batch, and return an output of the shape (1, rows, width)."""
        is_small = sum(len(chunk.tokens) for chunk in batch.chunks) <= FEW_TOKENS
        with without_torch_workers() if is_small else nullcontext():
            return self._runner.run(batch, hidden_1TW)

    def clear(self) -> None:
        """Free all caches."""
        self._runner.clear()


def use_cpu_kernels(model: nn.Module, set_forward: Callable[[Any, IntegerBlock], None]) -> None:
    """Compile each standard block, and pack the model's other integer matrices."""
    checked: set[type] = set()
    for block in [*filter(is_standard_block, model.modules())]:
        if (layers := _integer_layers(block)) is None:
            continue
        if not (compiled := _compile(block, layers, needs_check=type(block) not in checked)):
            break
        vars(block)["integer_block"] = compiled
        set_forward(block, compiled)
        checked.add(type(block))
        release_mapped_pages()
        release_freed_memory()
    pack_matrices([model])


def integer_blocks(modules: Iterable[nn.Module]) -> list[IntegerBlock]:
    """Return the compiled forms of those modules that have one."""
    return [found for each in modules if (found := vars(each).get("integer_block"))]


def kernel_names(part: ModelPart) -> set[str]:
    """Return the names of the kernels with which a part multiplies integer matrices."""
    compiled = (each.kernels for each in integer_blocks(all_modules(part)))
    return {each.name for each in packed_kernels(part.modules).union(*compiled)}


def _integer_layers(block: Any) -> dict[str, IntegerLayer] | None:
    """Return the linear layers of a block, or None if it cannot be compiled."""
    if block.self_attn.head_dim % HEAD_SIZE_UNIT:
        return None
    found = {name.split(".")[1]: integer_layer(block.get_submodule(name)) for name in PROJECTIONS}
    layers = {name: each for name, each in found.items() if each}
    if len(layers) < len(found) or any(each.dtype != torch.float32 for each in block.parameters()):
        return None
    # Rounding an activation to integers hides NaN, which only the separate products pass on.
    tensors: list[Tensor] = [p for p in block.parameters() if not isinstance(p, FrozenWeight)]
    tensors += [each for layer in layers.values() for each in layer.matrix.tensors.values()]
    is_finite = all(each.isfinite().all() for each in tensors if each.is_floating_point())
    return layers if is_finite else None


@torch.no_grad()
def _compile(
    block: Any, layers: Mapping[str, IntegerLayer], needs_check: bool
) -> IntegerBlock | None:
    """Compile a block, or return None and leave it unchanged."""
    attention = block.self_attn
    mlp = block.mlp
    children = dict(attention.named_children())
    try:
        expected = _example_change(block.forward, attention) if needs_check else None
        compiled = IntegerBlock(block, layers, _window(attention))
        compiled.install(block)
        if expected is None or is_close(_example_change(compiled, attention), expected, TOLERANCE):
            return compiled
        _LOGGER.debug("The compiled %s differs from the model's own.", type(block).__name__)
    except Exception:  # Another release of either library can fail in any way.
        _LOGGER.debug("The block cannot be compiled.", exc_info=True)
    block.mlp = mlp
    for name, child in children.items():
        setattr(attention, name, child)
    return None


def _window(attention: Any) -> int | None:
    """Return the configured window, which `packed_choices` compares with the measured one."""
    return getattr(attention, "sliding_window", getattr(attention.config, "sliding_window", None))


def _example_change(forward: Callable[..., Tensor], attention: Any) -> Tensor:
    """Return what a block adds to a few random hidden states."""
    generator = torch.Generator().manual_seed(0)
    hidden = torch.randn(1, 3, attention.config.hidden_size, generator=generator)
    angles = torch.randn(1, 3, attention.head_dim, generator=generator)
    rotation = angles.cos(), angles.sin()
    return forward(hidden, attention_mask=None, position_embeddings=rotation) - hidden
