"""A learner's own random state, such as for dropout, kept apart from others in its process."""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.machine.compute.torch_device import AcceleratorGenerator, active_accelerator
from coterie.machine.dependencies.python_random import seed_python_states, write_python_states


class RandomState:
    """A state of the global random generators that is active within a `with` block.

    It starts as a copy of their current state. Copying the states of numpy and `random` would slow
    down every step, so those stay active after the block, until `release` is called or another
    state is entered. `generator_states` are the (seed, count) states of a model's own generators.

    >>> mine = RandomState("cpu")
    >>> with mine:
    ...     drawn = torch.rand(1).item(), np.random.rand()
    >>> mine.release()
    >>> (torch.rand(1).item(), np.random.rand()) == drawn  # the process draws what it would have
    True
    """

    def __init__(self, device: str, generator_states: Sequence[Tensor] = ()) -> None:
        self._own_states = generator_states
        is_accelerator = torch.device(device).type not in ("cpu", "meta")
        self._accelerators = [AcceleratorGenerator(device)] if is_accelerator else []
        self._generators: list[Any] = [torch.default_generator, *self._accelerators]
        self._states = [generator.get_state() for generator in self._generators]
        self._process_states: list[Tensor] = []
        self._python_states: _PythonStates | None = None  # None until first use

    def __enter__(self) -> None:
        _activate(self)
        self._process_states = [generator.get_state() for generator in self._generators]
        for generator, state in zip(self._generators, self._states, strict=True):
            generator.set_state(state)

    def __exit__(self, *_: object) -> None:
        self._states = [generator.get_state() for generator in self._generators]
        for generator, state in zip(self._generators, self._process_states, strict=True):
            generator.set_state(state)

    def seed(self, *parts: object) -> None:
        """Start from a state that depends on these values only."""
        number = derive_seed(*parts)
        self._states = [
            torch.Generator().manual_seed(number).get_state(),
            *(generator.seeded_state(number) for generator in self._accelerators),
        ]
        self.release()
        numpy_state = np.random.RandomState(number % 2**32).get_state()
        self._python_states = numpy_state, random.Random(number).getstate()
        seeds = random.Random(number)
        self._load_own([torch.tensor([seeds.getrandbits(31), 0]) for _ in self._own_states])

    def release(self) -> None:
        """Restore the states that numpy and `random` have outside of all blocks."""
        if _active is self:
            _activate(None)

    def state(self) -> dict[str, Any]:
        """Return a copy of the state."""
        python_states = _read_python_states() if _active is self else self._python_states
        numbers = {} if python_states is None else _pack_python_states(python_states)
        own = {"model": [state.clone() for state in self._own_states]} if self._own_states else {}
        return {"torch": [state.clone() for state in self._states], **own, **numbers}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a state for the devices that it covers."""
        for index, saved in enumerate(state["torch"][: len(self._states)]):
            if saved.shape == self._states[index].shape:  # CUDA's state means nothing to MPS
                self._states[index] = saved.clone()
        self._load_own(state.get("model", ()))
        if "numpy" in state:
            self.release()
            self._python_states = _unpack_python_states(state)

    def _load_own(self, states: Sequence[Tensor]) -> None:
        with torch.no_grad():
            for own, state in zip(self._own_states, states, strict=False):
                own.copy_(state)


def derive_seed(*parts: object) -> int:
    """Return a seed that depends on these values only."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:7], "big")


def seed_torch(seed: int) -> None:
    """Seed the generators of the CPU and the active accelerator, but not those of other devices."""
    torch.default_generator.manual_seed(seed)
    if device := active_accelerator():
        generator = AcceleratorGenerator(device)
        generator.set_state(generator.seeded_state(seed))


def seed_all(seed: int) -> None:
    """Seed the global generators of torch, NumPy and `random`."""
    seed_torch(seed)
    seed_python_states(seed % 2**32, seed)


@contextlib.contextmanager
def initial_seed(seed: int, *, cpu_only: bool = False) -> Iterator[None]:
    """Seed all generators within the block, such as for the initial weights.

    Afterwards torch's generator continues from there. Those of numpy and `random` are restored,
    because the user's data may draw from them.

    >>> with initial_seed(3):
    ...     drawn = random.random()
    >>> drawn == random.Random(3).random()
    True
    """
    (torch.default_generator if cpu_only else torch).manual_seed(seed)
    saved_states = _read_python_states()
    seed_python_states(seed % 2**32, seed)
    try:
        yield
    finally:
        write_python_states(saved_states)


_PythonStates = tuple[Any, Any]  # of numpy's global generator, and of that of `random`
_active: RandomState | None = None  # whose numbers numpy and `random` draw
_process_python_states: _PythonStates = (None, None)  # saved while a state is active


def _activate(state: RandomState | None) -> None:
    """Make numpy and `random` use this state, or the process's own state if it is None."""
    global _active, _process_python_states
    if state is _active:
        return
    if _active is None:
        _process_python_states = _read_python_states()
    else:
        _active._python_states = _read_python_states()
    own_states = state._python_states if state is not None else None
    if own_states is not None or _active is not None:
        write_python_states(own_states or _process_python_states)
    _active = state


def _read_python_states() -> _PythonStates:
    return np.random.get_state(), random.getstate()


def _pack_python_states(states: _PythonStates) -> dict[str, Any]:
    """Return the states as a checkpoint can store them."""
    (kind, keys, *numpy_rest), (version, words, spare) = states
    return {
        "numpy": (kind, torch.from_numpy(keys.astype(np.int64)), *numpy_rest),
        "random": (version, torch.tensor(words), spare),
    }


def _unpack_python_states(fields: Mapping[str, Any]) -> _PythonStates:
    (kind, keys, *numpy_rest), (version, words, spare) = fields["numpy"], fields["random"]
    numpy_state = kind, keys.numpy().astype(np.uint32), *numpy_rest
    return numpy_state, (version, tuple(words.tolist()), spare)


@contextlib.contextmanager
def repeatable(is_enabled: bool) -> Iterator[None]:
    """Make torch use only deterministic algorithms within the block, if enabled.

    >>> with repeatable(True):
    ...     torch.are_deterministic_algorithms_enabled()
    True
    """
    was_enabled = torch.are_deterministic_algorithms_enabled()
    if is_enabled:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True)
    try:
        yield
    finally:
        if torch.are_deterministic_algorithms_enabled() != was_enabled:  # it imports the compiler
            torch.use_deterministic_algorithms(was_enabled)
