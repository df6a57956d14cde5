"""Gives a queued script the variables that training had changed before its checkpoint."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from types import MethodType
from typing import Any

from torch import nn, optim
from torch.utils.data import DataLoader, Sampler

from coterie.errors import CheckpointError
from coterie.scripts.ranks.restore.assign import MISSING, Assignment
from coterie.scripts.ranks.restore.capture import Capture, State
from coterie.scripts.ranks.restore.script_state import readable
from coterie.scripts.user_loop.state.script_variables import Variable

# The worker and the adapters restore these objects, or they have no state.
_TYPES = (optim.Optimizer, optim.lr_scheduler.LRScheduler, DataLoader, Sampler, MethodType)
_PACKAGES = ("accelerate.", "keras.", "lightning.", "pytorch_lightning.", "transformers.", "trl.")
# Flags, tensors and random numbers may belong to one agent's role or share.
_OWN = ('["scalar", "builtins.bool"', '["tensor"', '["generator"')


class ReplayedVariables:
    """Saves how the `ScriptVariables`, and those of a framework's loop, change during training."""

    def __init__(
        self, model: nn.Module, script: Callable[[], Any], loop: Callable[[], Any]
    ) -> None:
        self._scopes: Callable[[], Any] = lambda: script().scopes | {"": (loop(), None)}
        self._model = model
        self._folder = json.dumps(os.path.join(os.getcwd(), ""))[:-1]  # as a path begins in a node
        self._weights: dict[int, object] = {}  # They are too large to be saved twice.
        self._start: State | None = None
        self.saved: dict[str, Any] | None = None
        with suppress(CheckpointError):
            self._start = self._capture().as_start(copies_tensors=True)

    def _capture(self) -> Capture:
        self._buffers = {*map(id, self._model.buffers())}
        known = self._start.nodes if self._start else {}
        # An object keeps the path that it had at the start, also while it is an argument.
        scopes = sorted(self._scopes().items(), key=lambda each: each[0] not in known)
        roots = {s: {k: v for k, v in own.items() if k[:2] != "__"} for s, (own, _) in scopes}
        return Capture(roots, self._start, self._is_ignored)

    def _is_ignored(self, value: object) -> bool:
        if issubclass(cls := type(value), nn.Parameter) and self._start is None:
            self._weights[id(value)] = value
        if issubclass(cls, nn.Module | dict):
            return any(each.__module__.startswith("keras.") for each in cls.__mro__)
        is_weight = id(value) in self._weights or id(value) in self._buffers
        return is_weight or issubclass(cls, _TYPES) or str(cls.__module__).startswith(_PACKAGES)

    def state_dict(self) -> dict[str, Any]:
        """Return the changes, or nothing if the script has too many objects."""
        with suppress(CheckpointError):
            if self._start and self.saved is None:
                new = self._capture().changes(self._scopes())
                return {"nodes": new.nodes, "tensors": new.tensors, "folder": self._folder}
        return self.saved or {}

    def restore(self, is_main: bool) -> list[str]:
        """Assign the saved values, and name those that are lost."""
        saved, self.saved = self.saved, None
        if not (saved and self._start):
            return [] if saved is None else ["the script's variables"]
        nodes = {k: v.replace(saved["folder"], self._folder) for k, v in saved["nodes"].items()}
        present = self._capture()
        # If a part of the batch was not saved, its other parts must keep the filler's shape too.
        unsaved = (k for k, v in nodes.items() if v.startswith(('["opaque"', '["ignored"')))
        lost = [path for path in unsaved if hasattr(type(present.values.get(path)), "to")]
        lost = [path for path in lost if id(present.values[path]) not in self._weights]
        for path, node in present.state.nodes.items():
            is_rows = lost and node.startswith('["tensor"') and path not in self._start.nodes
            if (is_rows and present.values[path].ndim) or (not is_main and node.startswith(_OWN)):
                nodes[path] = '["ignored", "", null]'
        device = next(self._model.parameters()).device
        assignment = Assignment(present, State(nodes, saved["tensors"]), device)
        for scope in filter((scopes := self._scopes()).__contains__, saved["nodes"]):
            owner, frame = scopes[scope]
            for name, value in assignment.restore(scope, present.values[scope]).items():
                if value is not owner.get(name, MISSING):
                    Variable(owner, name, frame).assign(value)
                if isinstance(value, dict) and hasattr(value, "__dataclass_fields__"):
                    vars(value).update(value)  # A `ModelOutput` also has its items as attributes.
        return sorted({f"`{readable(path)}`" for path in lost + assignment.lost})
