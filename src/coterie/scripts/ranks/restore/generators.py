"""Reads and sets the states of random generators."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from coterie.machine.compute.torch_device import AcceleratorGenerator

GENERATOR_TYPES = (
    torch.Generator,
    AcceleratorGenerator,
    random.Random,
    np.random.RandomState,
    np.random.Generator,
)


def global_generators(device: torch.device) -> dict[str, Any]:
    """Return the generators that are used when a script names none."""
    numpy_function: Any = np.random.get_state
    python_function: Any = random.getstate
    accelerator = {} if device.type == "cpu" else {device.type: AcceleratorGenerator(str(device))}
    return {
        "torch": torch.default_generator,
        "numpy": numpy_function.__self__,
        "random": python_function.__self__,
        **accelerator,
    }


def read_generator(generator: Any) -> Any:
    """Return a generator's state as JSON values.

    >>> generator = np.random.RandomState(0)
    >>> state, drawn = read_generator(generator), generator.rand()
    >>> write_generator(generator, state)
    >>> generator.rand() == drawn
    True
    """
    if isinstance(generator, random.Random):
        return random.Random.getstate(generator)
    if isinstance(generator, np.random.RandomState):
        return _without_arrays(generator.get_state(legacy=False))
    if isinstance(generator, np.random.Generator):
        return _without_arrays(generator.bit_generator.state)
    return generator.get_state().numpy().tobytes().hex()


def write_generator(generator: Any, state: Any) -> None:
    """Set a generator to a result of `read_generator`."""
    if isinstance(generator, random.Random):
        random.Random.setstate(generator, (state[0], tuple(state[1]), state[2]))
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))


def _without_arrays(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_arrays(item) for key, item in value.items()}
    return value.tolist() if isinstance(value, np.ndarray) else value
