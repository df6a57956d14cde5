"""Finds the parts of a model that each micro-batch needs, once for each model.

Walking through the thousands of modules of a model with LoRA takes as long as a GPU's whole step.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass

from torch import nn

from coterie.llm.models.description import blocks_of, head_of


@dataclass(frozen=True)
class ModelParts:
    """The modules of a model that has its final structure, including its adapter."""

    blocks: list[nn.Module]
    head: nn.Module | None
    bodies: list[nn.Module]  # that contain the blocks, but not the head
    outer_parameters: list[nn.Parameter]  # outside the blocks


_known = weakref.WeakKeyDictionary[nn.Module, ModelParts]()


def parts_of(model: nn.Module) -> ModelParts:
    """Return the parts of a model, which must not be replaced afterwards."""
    if model not in _known:
        blocks = blocks_of(model)
        head = head_of(model)
        in_blocks = {each for block in blocks for each in block.parameters()}
        outer = [each for each in model.parameters() if each not in in_blocks]
        _known[model] = ModelParts(blocks, head, _bodies(model, blocks, head), outer)
    return _known[model]


def _bodies(model: nn.Module, blocks: list[nn.Module], head: nn.Module | None) -> list[nn.Module]:
    names = {module: name for name, module in model.named_modules()}
    if not blocks or head not in names:
        return []
    steps = names[blocks[0]].split(".")
    paths = (".".join(steps[:depth]) for depth in range(1, len(steps)))
    return [model.get_submodule(path) for path in paths if not names[head].startswith(f"{path}.")]
