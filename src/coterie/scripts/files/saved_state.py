"""Finds the files that hold the state of training, which --no-share-data lets other machines read.

Any other file of a script may hold data.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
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
from torch.optim.optimizer import register_optimizer_step_post_hook

from coterie.machine.dependencies.import_hooks import after_import
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import never_compiled
from coterie.scripts.files.write_watcher import WriteWatcher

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
MIN_LARGEST_WORD = 1 << 30  # of such a state. Labels and tokens are far smaller.
MAX_ENTRY_CHARS = 60

type Array = torch.Tensor | np.ndarray[Any, Any]


def mark_saved_state(watcher: WriteWatcher, num_earlier_steps: int = 0) -> ExitStack:
    """Mark the records of the files that hold only state, until the result is closed."""
    stack = ExitStack()
    shapes = WeightShapes(num_earlier_steps)
    stack.enter_context(register_optimizer_step_post_hook(never_compiled(shapes.count_step)))
    stack.enter_context(register_module_parameter_registration_hook(shapes.add))
    stack.enter_context(register_module_buffer_registration_hook(shapes.add))

    def save_state(save: Any, /, *args: Any, **options: Any) -> Any:
        with watcher.saving_state():
            return save(*args, **options)

    def save_object(save: Any, /, *args: Any, **options: Any) -> Any:
        value, file, *_ = *args, *options.values(), None, None
        if shapes.is_state(value):
            with watcher.saving_state(file):
                return save(*args, **options)
        with watcher.saving_data(file, shapes.data_entry(value)):
            return save(*args, **options)

    def load_object(load: Any, /, *args: Any, **options: Any) -> Any:
        shapes.continue_from(value := load(*args, **options))
        return value

    replacements = {SAVERS: save_state, GENERAL_SAVERS: save_object, ("torch:load",): load_object}
    for names, replacement in replacements.items():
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

    def __init__(self, num_steps: int = 0) -> None:
        self._num_steps = num_steps  # A history, as of losses, has at most one value for each.
        self._shapes: set[tuple[int, ...]] = set()
        self._lazy: list[torch.Tensor] = []  # Their shapes are known after the first call.

    def add(self, module: nn.Module, name: str, tensor: torch.Tensor | None) -> None:
        """Note a tensor that a module registers."""
        if tensor is not None and nn.parameter.is_lazy(tensor):
            self._lazy.append(tensor)
        elif tensor is not None:
            self._shapes.add(tuple(tensor.shape))

    def count_step(self, *_: object) -> None:
        """Note a step of an optimizer."""
        self._num_steps += 1

    def continue_from(self, checkpoint: object) -> None:
        """Count the steps of a loaded checkpoint's history, to which the script will add."""
        arrays = [*_arrays(checkpoint, set())]
        if any(map(self._is_weight, arrays)):
            lengths = (
                len(each) for each in arrays if _is_series(each) and not self._is_weight(each)
            )
            self._num_steps += max(lengths, default=0)

    def is_state(self, value: object) -> bool:
        """Return whether a value has weights, and otherwise only histories and random states.

        >>> shapes, weight = WeightShapes(), torch.ones(3, 2)
        >>> shapes.add(nn.Module(), "weight", weight)
        >>> shapes.is_state({"model": {"weight": weight}, "rng": torch.get_rng_state(), "epoch": 3})
        True
        >>> shapes.is_state([weight, torch.ones(79, 2)]), shapes.is_state(["Ann"])
        (False, False)
        """
        arrays = [*_arrays(value, set())]
        return any(map(self._is_weight, arrays)) and not any(map(self._may_be_data, arrays))

    def data_entry(self, value: object) -> str:
        """Name the first entry of a dictionary or a list that may hold data, or return "".

        >>> WeightShapes().data_entry({"epoch": 3, "batch": [torch.ones(8, 2)]})
        "'batch'"
        """
        entries = enumerate(value) if isinstance(value, list | tuple) else ()
        for key, part in value.items() if isinstance(value, Mapping) else entries:
            if any(map(self._may_be_data, _arrays(part, set()))):
                return ascii(key)[:MAX_ENTRY_CHARS]
        return ""

    def _is_weight(self, array: Array) -> bool:
        late = (tuple(each.shape) for each in self._lazy if not nn.parameter.is_lazy(each))
        shape = tuple(array.shape)
        return bool(shape) and (shape in self._shapes or shape in late)

    def _may_be_data(self, array: Array) -> bool:
        if not array.shape or self._is_weight(array) or _is_generator(array):
            return False
        return not (_is_series(array) and len(array) <= self._num_steps)


def _arrays(value: object, seen: set[int]) -> Iterator[Array]:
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


def _is_series(array: Array) -> bool:
    if isinstance(array, torch.Tensor):
        return array.ndim == 1 and array.is_floating_point()
    return array.ndim == 1 and array.dtype.kind == "f"


def _is_generator(array: Array) -> bool:
    """Return whether an array has the form of a random generator's state."""
    if array.shape in ((NUM_TWISTER_WORDS,), (NUM_TWISTER_WORDS + 1,)):  # Python adds a position.
        return (
            all(type(each) is int for each in array.tolist())
            and max(array.tolist()) >= MIN_LARGEST_WORD
        )
    if not isinstance(array, torch.Tensor):
        return False
    is_small = array.numel() <= MAX_CUDA_GENERATOR_BYTES
    return array.dtype == torch.uint8 and (is_small or array.shape == torch.get_rng_state().shape)
