"""Names the numbers of a script that a failure or a resume has not restored.

Whether a number is training state cannot be seen from outside: it may as well be a time, or a sum
over one agent's samples. Such numbers are therefore not assigned to, but only compared with the
values that they had at the same step before. A list of numbers is compared by its length.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Iterable
from numbers import Real
from typing import Any

from torch import Tensor

from coterie.scripts.user_loop.state.script_variables import Key, ScriptVariables

UNRESTORED_WARNING = (
    "These variables of the script changed during training, and were not restored after a failure "
    "or a resume: {names}. If training or saving depends on one of them, {remedy}."
)


class ChangedNumbers:
    """The values that a script's numbers had in its latest step."""

    def __init__(self) -> None:
        self._names: dict[Key, set[str]] = {}  # of the followed variables, by their owner
        self._first: dict[Key, object] = {}  # in the first step
        self._latest: dict[Key, Any] = {}
        self._expected: list[tuple[Key, float, bool]] | None = None  # until they are compared
        self._changed_earlier: set[Key] = set()  # before the latest failure or resume
        self._num_steps = 0

    def observe_step(self, variables: ScriptVariables) -> None:
        """Read the numbers without waiting for a device. Call this at one place in each step."""
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:  # searching in every step would be slow
            self._search(variables)
        self._latest = {}
        for prefix, names in self._names.items():
            if (variable := variables.get((*prefix, ""))) is not None:
                values = ((name, _as_number(variable.owner.get(name))) for name in names)
                self._latest |= {
                    (*prefix, n): _detached(v) for n, v in values if _is_plain_number(v)
                }

    def _search(self, variables: ScriptVariables) -> None:
        for key, found in variables.search():
            value = _as_number(found)
            variable = variables.get(key) if value is None or _is_plain_number(value) else None
            if variable and not variable.is_loop_index:
                self._names.setdefault(key[:-1], set()).add(key[-1])
                if self._num_steps == 1:  # a tensor may be changed in place
                    self._first[key] = None if isinstance(value, Tensor) else value

    def state_dict(self) -> dict[str, Any]:
        """Return each changed number's key and value, and whether the first step had it too."""
        if self._expected is not None:
            return {"changed": self._expected}
        values = ((key, float(value)) for key, value in self._latest.items())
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
    """Return the length of a list of numbers, such as an epoch's losses, or else the value."""
    is_history = type(value) is list and (not value or _is_plain_number(value[-1]))
    return len(value) if is_history else value


def _is_plain_number(value: Any) -> bool:
    """Return whether a float can hold a value, and it is neither a flag nor a parameter."""
    if isinstance(value, int):
        return type(value) is not bool and value.bit_length() < sys.float_info.max_exp
    if type(value) is Tensor:
        return value.ndim == 0 and not (value.is_meta or value.is_complex())
    return isinstance(value, float | Real)


def _detached(value: Any) -> Any:
    return value.detach() if isinstance(value, Tensor) else value


def _are_equal(own: Any, other: float) -> bool:
    if not _is_plain_number(own):
        return False
    value = float(_detached(own))
    return math.isclose(value, other) or (math.isnan(value) and math.isnan(other))
