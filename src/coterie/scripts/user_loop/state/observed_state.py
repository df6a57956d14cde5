"""Learns from a script's steps which of its variables have to survive a failure.

A counter is an integer that has grown by one with every step, or with every batch. A result is a
copy of the weights, or a number with "best" in its name, once it has changed. `ChangedNumbers`
reports the numbers that are neither, so that the name decides nothing in silence.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Real
from typing import Any

from torch import Tensor, nn

from coterie.scripts.user_loop.state.registered_state import restore, state_of
from coterie.scripts.user_loop.state.script_variables import (
    Key,
    ScriptVariables,
    WeightCopies,
    tensors_of,
)
from coterie.tasks.datasets.samples import to_device


@dataclass
class StepCounter:
    """A counter, as it was during the script's latest optimizer step."""

    value: int
    is_loop_index: bool
    stride: int = 0  # 0 until the second step
    scope: str = ""  # "run" or "epoch", once a new epoch has shown whether it starts again

    def advance(self, value: object, accumulate: int, is_new_epoch: bool) -> bool:
        """Take the value of the next step, and return whether this still is a counter."""
        if type(value) is not int:
            return False
        growth = value - self.value
        self.value = value
        if not 0 < growth <= accumulate:
            self.scope = "epoch"
            return is_new_epoch and growth < 0
        self.stride = max(self.stride, growth)
        self.scope = self.scope or ("run" if is_new_epoch else "")
        return True


class ObservedState:
    """The counters and results of one script."""

    def __init__(self, model: nn.Module, accumulate: int) -> None:
        self._model = model
        self._accumulate = accumulate
        self.counters: dict[Key, StepCounter] = {}
        self._results: dict[Key, Any] = {}
        self.reassigned: set[Key] = set()  # the results that are not changed in place
        self._first_values: dict[Key, float] = {}  # the checksums of results that may be constant
        self._num_steps = 0
        self.has_gap = False  # whether the next step does not simply follow the latest one

    def observe_step(self, variables: ScriptVariables, is_new_epoch: bool) -> None:
        """Read the variables during an optimizer step."""
        self._num_steps += 1
        for key, counter in list(self.counters.items()):
            variable = variables.get(key)
            if self.has_gap and variable and type(variable.value) is int:
                counter.value = variable.value
            elif not (variable and counter.advance(variable.value, self._accumulate, is_new_epoch)):
                del self.counters[key]
        self.has_gap = False
        if self._num_steps == 1:
            for key, value in variables.search():
                if type(value) is int and (variable := variables.get(key)):
                    self.counters[key] = StepCounter(value, variable.is_loop_index)
        if self._num_steps.bit_count() == 1:  # searching in every step would be slow
            self.find_results(variables)
        for key in self._results:
            if variable := variables.get(key):
                self._note_result(key, variable.value)

    def _note_result(self, key: Key, value: object) -> None:
        if _is_number(value) or self._results.get(key, value) is not value:
            self.reassigned.add(key)
        self._results[key] = value

    def find_results(self, variables: ScriptVariables) -> None:
        """Search for results, including those that the script has created since the last search."""
        copies = WeightCopies(self._model)
        for key, value in variables.search():
            if copies.matches(value) or ("best" in key[-1].lower() and _is_number(value)):
                self._note_result(key, value)
                if self._num_steps <= 1:
                    self._first_values.setdefault(key, _checksum(value))

    def results_state(self, registered: Mapping[str, object]) -> list[tuple[Key, bool, Any]]:
        """Return each changed result's key, whether it is a module, and its state."""
        seen = set(map(id, registered.values()))
        state = []
        copies = WeightCopies(self._model)
        for key, value in self._results.items():
            is_wanted = _is_number(value) or (id(value) not in seen and copies.matches(value))
            if is_wanted and _checksum(value) != self._first_values.get(key):
                seen.add(id(value))
                state.append((key, isinstance(value, nn.Module), state_of(value)))
        return state

    def load_results(
        self, variables: ScriptVariables, state: list[tuple[Key, bool, Any]]
    ) -> list[Key]:
        """Restore the results, and return those that this script does not have."""
        missing = []
        device = next(self._model.parameters()).device
        for key, is_module, saved in state:
            variable = variables.get(key)
            own = variable.value if variable else self._results.get(key)
            if is_module != isinstance(own, nn.Module) or (own is None and not variable):
                # A dict that does not exist yet is usually one that is built for `torch.save`.
                if is_module or variable or not variables.get(key[:2]) or not _is_number(saved):
                    missing.append(key)
                continue
            is_copy = is_module or WeightCopies(self._model).matches(own)
            value = restore(own, saved) if is_copy else to_device(restore(None, saved), device)
            if variable:
                variable.assign(value)
            self._results[key] = value
            self._first_values.pop(key, None)
        return missing

    def keep_first_results(self) -> None:
        """Treat all results as changed if the first step is repeated, when none has changed yet."""
        if self._num_steps == 1:
            self._first_values = dict.fromkeys(self._first_values, math.nan)

    def rewind_first_step(self, variables: ScriptVariables) -> None:
        """Set back the integers that a repeated first step has advanced."""
        for key, counter in self.counters.items():
            variable = None if counter.stride or counter.is_loop_index else variables.get(key)
            if variable is None or type(variable.value) is not int:
                continue
            if variable.value - counter.value in (1, self._accumulate):
                variable.assign(counter.value)

    def load_counters(
        self, variables: ScriptVariables, counters: Mapping[Key, StepCounter]
    ) -> list[Key]:
        """Set the counters during an optimizer step, and return those that cannot be set."""
        self.find_results(variables)
        self.counters, self._num_steps = dict(counters), max(self._num_steps, 2 * bool(counters))
        wrong = []
        for key, counter in counters.items():
            variable = variables.get(key)
            if variable and counter.stride and not counter.is_loop_index:
                variable.assign(counter.value)
            if counter.stride and not (variable and variable.value == counter.value):
                wrong.append(key)
        self.has_gap = True
        return wrong


def _is_number(value: object) -> bool:
    is_scalar = isinstance(value, Real) or (isinstance(value, Tensor) and value.ndim == 0)
    return is_scalar and not isinstance(value, bool)


def _checksum(value: Any) -> float:
    if _is_number(value):
        return float(value.item() if isinstance(value, Tensor) else value)
    return sum(float(tensor.detach().abs().float().sum()) for tensor in tensors_of(value))
