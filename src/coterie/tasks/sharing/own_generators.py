"""Finds the random generators that a dataset holds or creates, besides the global ones."""

from __future__ import annotations

import random
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.user_modules import is_user_module

MAX_OBJECTS = 10_000
MAX_ITEMS = 256  # of each container. A longer one holds samples, and not transforms.
_GENERATORS = (random.Random, torch.Generator, np.random.RandomState, np.random.Generator)


def find_generators(dataset: object) -> list[Any]:
    """Search a dataset's attributes, its functions, and the user's modules that define them."""
    found = []
    seen: dict[int, object] = {id(torch.default_generator): None}
    pending = deque([dataset])
    while pending and len(seen) < MAX_OBJECTS:
        if id(item := pending.popleft()) in seen:
            continue
        seen[id(item)] = item
        if not issubclass(type(item), _GENERATORS):
            with suppress(AttributeError, ValueError):  # It has no attributes, or is an empty cell.
                pending.extend(_parts_of(item))
        elif not isinstance(item, random.SystemRandom):  # which has no state
            found.append(item)
    return found


def seeded_states(read: Callable[[], object]) -> list[object]:
    """Call `read`, and return the first states of the generators that it creates."""
    states: list[object] = []
    thread = threading.get_ident()

    def create(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        generator = original(*args, **options)
        if threading.get_ident() == thread:
            states.append(repr(generator.bit_generator.state))
        return generator

    def seed(original: Callable[..., Any], generator: Any, /, *args: Any, **options: Any) -> None:
        original(generator, *args, **options)
        if threading.get_ident() == thread:
            states.append(generator.getstate())

    with patched(np.random, "default_rng", create), patched(random.Random, "seed", seed):
        read()
    return states


def _parts_of(item: Any) -> Iterable[object]:
    kind = type(item)
    if kind in (dict, list, tuple):
        return [*islice(item.values() if kind is dict else item, MAX_ITEMS)]
    if kind is FunctionType:
        variables = [*item.__globals__.values()] if is_user_module(item.__module__) else []
        generators = (each for each in variables if issubclass(type(each), _GENERATORS))
        return [*generators, item.__closure__, item.__defaults__]
    if kind is CellType:
        return [item.cell_contents]
    if kind is MethodType:
        return [item.__self__]
    if kind is partial:
        return [item.func, item.args, item.keywords]
    if issubclass(kind, type):
        return [*vars(item).values(), *item.__bases__] if is_user_module(item.__module__) else []
    return [] if kind is ModuleType else [kind, object.__getattribute__(item, "__dict__")]
