"""Inspects torch modules of any kind, and switches their mode."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator

import torch
from torch import nn

from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.torch_internals import uncompiled

IGNORED = -100  # the label that losses ignore


def base_model(model: nn.Module) -> nn.Module:
    """Unwrap a model from PEFT and `torch.compile`.

    >>> base_model(nn.Identity())
    Identity()
    """
    model = uncompiled(model)
    parts = (part for part in model.modules() if not type(part).__module__.startswith("peft."))
    return next(parts, model)


def accepts(module: nn.Module, name: str) -> bool:
    """Check whether the module's `forward` has an argument of this name."""
    return name in signature_of(base_model(module).forward).parameters


def device_of(model: nn.Module) -> torch.device:
    """Return the device of a model's first parameter or buffer, or else the CPU.

    >>> device_of(nn.Identity())
    device(type='cpu')
    """
    first = next(itertools.chain(model.parameters(), model.buffers()), None)
    return torch.device("cpu") if first is None else first.device


@contextlib.contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Use evaluation mode without gradients, and then restore the mode of each submodule.

    >>> model = nn.Dropout()
    >>> with eval_mode(model):
    ...     model(torch.ones(2))
    tensor([1., 1.])
    """
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes.items():
            module.training = training  # the user may keep some submodules in eval mode


def embedding_weights(module: nn.Module) -> set[torch.Tensor]:
    """Return the weights of a module's embedding layers."""
    return {part.weight for part in module.modules() if isinstance(part, nn.Embedding)}
