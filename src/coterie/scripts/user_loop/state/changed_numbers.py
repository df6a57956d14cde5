"""Names the numbers of a script that a failure or a resume has not restored.

Whether a number is training state cannot be seen from outside: it may as well be a time, or a sum
over one agent's samples. Such numbers are therefore not assigned to, but only compared with the
values that they had at the same step before. Flags, strings, lists and arrays are compared
through a number that summarises them.
"""

from __future__ import annotations

import math
import sys
import zlib
from collections import deque
from collections.abc import Collection, Iterable
from itertools import islice
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.scripts.user_loop.state.script_variables import Key, ScriptVariables

UNRESTORED_WARNING = (
    "These variables of the script changed during training, and were not restored after a failure "
    "or a resume: {names}. If training or saving depends on one of them, {remedy}."
)
MAX_COMPARED_ITEMS = 32  # at the end of a list
MAX_ITEM = 2**64  # An infinite item would hide the changes of all others.
MAX_COMPARED_CHARACTERS = 1000  # at the end of a string
MAX_COMPARED_ELEMENTS = 1 << 16  # of an array, evenly spaced
# Some devices cannot index tensors of the other types.
COMPARED_TYPES = (
    *(torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.bool),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8),
)


class ChangedNumbers:
    """The values that a script's numbers had in its latest step."""

    def __init__(self) -> None:
        self._names: dict[Key, set[str]] = {}  # of the followed variables, by their owner
        self._first: dict[Key, object] = {}  # in the first step
        self._latest: dict[Key, Any] = {}
        self._expected: list[tuple[Key, float, bool]] | None = None  # until they are compared
        self._changed_earlier: set[Key] = set()  # before the latest failure or resume
        self._are_carried: dict[Key, bool] = {}  # of the variables that have held an array
        self._num_steps = 0

    def observe_step(self, variables: ScriptVariables) -> None:
        """Record the current values of the script's variables.

        Call this at the same place in each step. Only the first call reads from a device.
        """
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:  # searching in every step would be slow
            self._search(variables)
        self._latest = {}
        for prefix, names in self._names.items():
            if (variable := variables.get((*prefix, ""))) is None:
                continue
            for name in names:
                value = _as_number(variable.owner.get(name))
                if self._is_followed(variables, (*prefix, name), value):
                    self._latest[*prefix, name] = _detached(value)

    def _is_followed(self, variables: ScriptVariables, key: Key, value: object) -> bool:
        if not _is_array(value):
            return _is_plain_number(value)
        if key not in self._are_carried:  # Keeping a step's own activations would cost memory.
            self._are_carried[key] = variables.is_carried(key)
        return self._are_carried[key]

    def _search(self, variables: ScriptVariables) -> None:
        for key, found in variables.search():
            value = _as_number(found)
            if not (value is None or self._is_followed(variables, key, value)):
                continue
            variable = variables.get(key)
            if variable is None or variable.is_loop_index:
                continue
            self._names.setdefault(key[:-1], set()).add(key[-1])
            if self._num_steps == 1 and _is_array(value):
                self._first[key] = _as_float(value)
            elif self._num_steps == 1:  # a tensor may be changed in place
                self._first[key] = None if isinstance(value, Tensor) else value

    def state_dict(self) -> dict[str, Any]:
        """Return each changed number's key and value, and whether the first step had it too."""
        if self._expected is not None:
            return {"changed": self._expected}
        values = ((key, _as_float(value)) for key, value in self._latest.items())
        changed = ((key, value) for key, value in values if self._has_changed(key, value))
        return {"changed": [(key, value, key in self._first) for key, value in changed]}

    def _has_changed(self, key: Key, value: float) -> bool:
        return key in self._changed_earlier or not _are_equal(self._first.get(key), value)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep another script's values for `unrestored`."""
        self._expected = state.get("changed")
        self._changed_earlier |= {key for key, _, _ in self._expected or ()}

    def unrestored(
        self,
        variables: ScriptVariables,
        restored: Collection[Key] = (),
        registered: Iterable[object] = (),
    ) -> list[Key]:
        """Return the variables that differ from the loaded values, and that later steps use.

        The keys in `restored` and the contents of `registered` objects count only if the script no
        longer has them, as after a variable was renamed between two runs.
        """
        expected, self._expected = self._expected, None
        found = []
        if not expected:
            return []
        addresses = set(map(id, registered))
        restored = {*restored, *(key for key, each in variables.search() if id(each) in addresses)}
        for key, value, is_from_start in expected:
            variable = variables.get(key)
            is_restored = any(key[:stop] in restored for stop in range(2, len(key) + 1))
            if variable is None or variable.name not in variable.owner:
                is_lost = is_from_start if is_restored else variables.is_carried(key)
            else:
                is_kept = is_restored or _are_equal(_as_number(variable.value), value)
                is_lost = not is_kept and variables.is_carried(key)
            if is_lost and key[0] in variables.scopes:
                found.append(key)
        return found


def unrestored_warning(keys: Iterable[Key], remedy: str) -> str:
    """Return the warning that names these variables."""
    names = sorted({f"`{'.'.join(key[1:])}`" for key in keys})
    return UNRESTORED_WARNING.format(names=", ".join(names), remedy=remedy)


def _as_number(value: Any) -> Any:
    """Return a number that changes with a flag, a string or a list, or else the value itself."""
    kind = type(value)
    if kind in (list, tuple, deque):
        last = islice(reversed(value), MAX_COMPARED_ITEMS)
        # Reading a tensor would wait for its device.
        items = (_as_number(each) for each in last if type(each) in (bool, int, float, str))
        return len(value) + sum(at * n for at, n in enumerate(items, 1) if abs(n) < MAX_ITEM)
    if kind is str:
        return len(value) + zlib.crc32(value[-MAX_COMPARED_CHARACTERS:].encode(errors="replace"))
    if kind is set:
        return len(value)
    return int(value) if kind is bool else value


def _is_plain_number(value: Any) -> bool:
    """Return whether a float can hold a value, and it is not a parameter."""
    if isinstance(value, int):
        return value.bit_length() < sys.float_info.max_exp
    if type(value) is Tensor:
        return value.ndim == 0 and not (value.is_meta or value.is_complex())
    return isinstance(value, float | Real)


def _is_array(value: Any) -> bool:
    """Return whether a value is a real-valued NumPy array or dense tensor, not a parameter."""
    if type(value) is np.ndarray:
        return value.dtype.kind in "biuf"
    if type(value) is not Tensor or value.ndim == 0 or value.layout != torch.strided:
        return False
    return value.dtype in COMPARED_TYPES and not (value.is_meta or value.is_nested)


def _as_float(value: Any) -> float:
    """Convert a number to a float, or compute a checksum of an array's sampled elements."""
    if not _is_array(value):
        return float(_detached(value))
    size = math.prod(value.shape)
    if not size:
        return 0.0
    indices = np.linspace(0, size - 1, min(size, MAX_COMPARED_ELEMENTS), dtype=np.int64)
    if isinstance(value, Tensor):  # Flattening could copy all of it.
        places = tuple(map(torch.tensor, np.unravel_index(indices, value.shape)))
        chosen = value.detach()[places].cpu().double().numpy()
    else:
        chosen = value.flat[indices].astype(np.float64)
    is_usual = np.abs(chosen) < float(MAX_ITEM)
    weights = np.sqrt(np.arange(2, len(chosen) + 2))
    return float(size + np.sum(np.where(is_usual, chosen, math.pi) * weights))


def _detached(value: Any) -> Any:
    return value.detach() if isinstance(value, Tensor) else value


def _are_equal(own: Any, other: float) -> bool:
    if not (_is_plain_number(own) or _is_array(own)):
        return False
    value = _as_float(own)
    return math.isclose(value, other) or (math.isnan(value) and math.isnan(other))
