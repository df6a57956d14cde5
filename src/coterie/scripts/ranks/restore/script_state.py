"""The state of one rank: its models, optimizers, random generators and the script's variables."""

from __future__ import annotations

import inspect
import json
import sys
from typing import Any

from torch.amp import GradScaler
from torch.optim.lr_scheduler import LRScheduler

from coterie.machine.dependencies.newer_types import resolve_lazy_imports
from coterie.scripts.ranks.restore.assign import MISSING, Assignment
from coterie.scripts.ranks.restore.capture import SEPARATOR, TRAINED, Capture, State, child
from coterie.scripts.ranks.restore.generators import global_generators
from coterie.scripts.ranks.restore.loops import next_targets
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.unrestored import Unrestored
from coterie.scripts.user_loop.state.script_variables import (
    ScriptVariables,
    Variable,
    is_own_module,
)

GENERATORS = "<generators>"
_FLOAT = '["scalar", "builtins.float"'
_SETTINGS = (LRScheduler, GradScaler)


class ScriptState:
    """Compares the state with the one that the script had when it requested its first batch.

    Only changes are saved, so that a resumed script keeps new settings such as more epochs.
    """

    def __init__(self, training: Training, is_restoring: bool = False) -> None:
        self._training = training
        self._modules = _own_modules()
        self._start = Capture(self._roots()).as_start(copies_tensors=is_restoring)
        # A counter may return to its first value, while the script's own checkpoint has another.
        self._changed: set[str] = set()

    def changes(self) -> State:
        """Return what has changed since the start."""
        changes = Capture(self._roots(), self._start).changes(self._changed)
        self._changed = set(changes.nodes)
        return changes

    def restore(self, saved: State, may_stand_in: bool = False) -> tuple[list[str], set[str]]:
        """Assign saved changes. Return the names of the lost values and of the replaced ones."""
        roots = self._roots()
        scopes = self._scopes()
        assignment = Assignment(Capture(roots, self._start), saved, self._training.device)
        if may_stand_in:
            assignment.stand_in = lambda path: Unrestored(readable(path))
        for scope, values in roots.items():
            restored = assignment.restore(scope, dict(values))
            for name, value in restored.items() if scope in scopes else ():
                if value is not values.get(name, MISSING):
                    Variable(scopes[scope][0], name, scopes[scope][1]).assign(value)
        self._start.tensors.clear()
        self._changed = set(saved.nodes)
        return sorted({readable(path) for path in assignment.lost}), assignment.replaced

    def stray_numbers(self, saved: State) -> list[str]:
        """Name the plain values that have changed since the start, but not in the saved run."""
        nodes = Capture(self._roots(), self._start).changes().nodes
        start = self._start.nodes
        paths = (nodes.keys() & start.keys()) - saved.nodes.keys()
        return sorted({readable(each) for each in paths if start[each].startswith('["scalar"')})

    def results_since(self, saved: State) -> list[str]:
        """Name the lasting values that have changed since a snapshot, other than counters."""
        capture = Capture(self._roots(), self._start)
        start = self._start.nodes
        # Schedules do not depend on the weights, and a loss scale adapts within a few steps.
        values = capture.values.items()
        settings = tuple(p + SEPARATOR for p, each in values if issubclass(type(each), _SETTINGS))
        kinds = '["tensor"', '["scalars"', '["sequence"', '["dict"', '["number"', _FLOAT
        names = {
            readable(path)
            for path, node in capture.state.nodes.items()
            if path in start and node != saved.nodes.get(path, start[path])
            if node.startswith(kinds) and not path.startswith((TRAINED, *settings))
        }
        return sorted(names)

    def reset_numbers(self) -> None:
        """Give the script's numbers their first values, so that skipped epochs never stop early."""
        variables = self.variables()
        for key, value in list(variables.search()):
            node = self._start.nodes.get(child(key[0], SEPARATOR.join(key[1:])), "")
            is_number = type(value) is int or isinstance(value, float) or _is_one_value(value)
            if is_number and node.startswith('["scalar"'):
                variable = variables.get(key)
                if variable is not None and not variable.is_loop_index:
                    variable.assign(json.loads(node)[2])

    def variables(self) -> ScriptVariables:
        """Return the variables of the script's running functions and of their modules."""
        return ScriptVariables(inspect.currentframe())

    def _scopes(self) -> dict[str, Any]:
        modules = {n: (vars(sys.modules[n]), None) for n in self._modules if n in sys.modules}
        running = ScriptVariables(inspect.currentframe()).scopes
        return running | {name: each for name, each in modules.items() if name not in running}

    def _roots(self) -> dict[str, dict[str, Any]]:
        training = self._training
        roots: dict[str, dict[str, Any]] = {
            TRAINED: {
                "models": training.wrappers(),
                "optimizers": training.optimizers(),
                "strategy": training.strategy.state,
            },
            GENERATORS: global_generators(training.device),
        }
        for scope, (owner, frame) in self._scopes().items():
            replaced = next_targets(frame) if frame else []
            names = sorted(n for n in owner if not n.startswith("__") and n not in replaced)
            roots[scope] = {name: owner[name] for name in names}
        return roots


def _own_modules() -> list[str]:
    """Return the user's modules that the script's global variables lead to."""
    found = [*ScriptVariables(inspect.currentframe()).scopes.keys() & sys.modules.keys()]
    for module in found:
        resolve_lazy_imports(vars(sys.modules[module]))
        for value in list(vars(sys.modules[module]).values()):
            is_code = issubclass(type(value), type | type(_own_modules))
            name = value.__module__ if is_code else type(value).__module__
            name = value.__name__ if type(value) is type(sys) else name
            if name in sys.modules and name not in found and is_own_module(name):
                found.append(name)
    return sorted(found)


def _is_one_value(value: Any) -> bool:
    return hasattr(type(value), "ndim") and value.ndim == 0


def readable(path: str) -> str:
    """Name a value as the script does."""
    scope, *keys = path.split(SEPARATOR)
    return ".".join(keys[:3]).replace(".[", "[") or scope
