"""Finds the files that hold the state of training, which --no-share-data lets other machines read.

Any other file of a script may hold data.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial, reduce
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.module import (
    register_module_buffer_registration_hook,
    register_module_parameter_registration_hook,
)

from coterie.machine.dependencies.import_hooks import after_import
from coterie.machine.dependencies.patching import patched
from coterie.scripts.write_watcher import WriteWatcher

# Libraries save nothing but models and their training state in these functions.
SAVERS = (
    "transformers.modeling_utils:PreTrainedModel.save_pretrained",
    "transformers.tokenization_utils_base:PreTrainedTokenizerBase.save_pretrained",
    "transformers.trainer:Trainer.save_model",
    "transformers.trainer:Trainer._save_checkpoint",
    "peft.peft_model:PeftModel.save_pretrained",
    "accelerate.accelerator:Accelerator.save_model",
    "accelerate.accelerator:Accelerator.save_state",
    "lightning.pytorch.trainer.trainer:Trainer.save_checkpoint",
    "pytorch_lightning.trainer.trainer:Trainer.save_checkpoint",
    "torch.distributed.checkpoint:save",
)
GENERAL_SAVERS = ("torch:save", "safetensors.torch:save_file")  # They take an object and a file.
NUM_TWISTER_WORDS = len(random.getstate()[1]) - 1  # in the state of NumPy's global generator
MAX_CUDA_GENERATOR_BYTES = 16


def mark_saved_state(watcher: WriteWatcher) -> ExitStack:
    """Mark the records of the files that hold only state, until the result is closed."""
    stack = ExitStack()
    shapes = WeightShapes()
    stack.enter_context(register_module_parameter_registration_hook(shapes.add))
    stack.enter_context(register_module_buffer_registration_hook(shapes.add))

    def save_state(save: Any, /, *args: Any, **options: Any) -> Any:
        with watcher.saving_state():
            return save(*args, **options)

    def save_object(save: Any, /, *args: Any, **options: Any) -> Any:
        value, file, *_ = *args, *options.values(), None, None
        with watcher.saving_state(file) if shapes.is_state(value) else nullcontext():
            return save(*args, **options)

    for names, replacement in ((SAVERS, save_state), (GENERAL_SAVERS, save_object)):
        for module, _, name in (each.partition(":") for each in names):
            after_import(module, partial(_patch, stack, name, replacement))
    return stack


def _patch(
    stack: ExitStack, name: str, replacement: Callable[..., Any], module: ModuleType
) -> None:
    *parents, attribute = name.split(".")
    owner = reduce(getattr, parents, module)
    if hasattr(owner, attribute):
        stack.enter_context(patched(owner, attribute, replacement))


class WeightShapes:
    """The shapes of all parameters and buffers that modules have registered."""

    def __init__(self) -> None:
        self._shapes: set[tuple[int, ...]] = set()
        self._lazy: list[torch.Tensor] = []  # Their shapes are known after the first call.

    def add(self, module: nn.Module, name: str, tensor: torch.Tensor | None) -> None:
        """Note a tensor that a module registers."""
        if tensor is not None and nn.parameter.is_lazy(tensor):
            self._lazy.append(tensor)
        elif tensor is not None:
            self._shapes.add(tuple(tensor.shape))

    def is_state(self, value: object) -> bool:
        """Return whether a value has weights, and no array with another shape.

        >>> shapes, weight = WeightShapes(), torch.ones(3, 2)
        >>> shapes.add(nn.Module(), "weight", weight)
        >>> shapes.is_state({"model": {"weight": weight}, "rng": torch.get_rng_state(), "epoch": 3})
        True
        >>> shapes.is_state([weight, torch.ones(79, 2)]), shapes.is_state(["Ann"])
        (False, False)
        """
        arrays = [each for each in _arrays(value, set()) if each.shape and not _is_generator(each)]
        late = {tuple(each.shape) for each in self._lazy if not nn.parameter.is_lazy(each)}
        return bool(arrays) and {tuple(each.shape) for each in arrays} <= self._shapes | late


def _arrays(value: object, seen: set[int]) -> Iterator[torch.Tensor | np.ndarray[Any, Any]]:
    if isinstance(value, torch.Tensor | np.ndarray):
        yield value
    elif id(value) not in seen and not isinstance(value, type | ModuleType):
        seen.add(id(value))
        if isinstance(value, list | tuple | set):
            parts = value
        else:
            parts = [
                *(value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).values()
            ]
        for part in parts:
            yield from _arrays(part, seen)


def _is_generator(array: torch.Tensor | np.ndarray[Any, Any]) -> bool:
    """Return whether an array has the form of a random generator's state."""
    if not isinstance(array, torch.Tensor):
        return bool(array.shape == (NUM_TWISTER_WORDS,) and array.dtype == np.uint32)
    is_small = array.numel() <= MAX_CUDA_GENERATOR_BYTES
    return array.dtype == torch.uint8 and (is_small or array.shape == torch.get_rng_state().shape)
