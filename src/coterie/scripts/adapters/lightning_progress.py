"""The state of a Lightning Trainer that a returning agent adopts from its peer.

The agent first passes through the steps that it has missed, without training, so that Lightning's
counters advance and hooks such as `on_train_epoch_start` take effect.
"""

from __future__ import annotations

import os
import re
from contextvars import copy_context
from typing import Any

from torch import Tensor, nn

from coterie.migrations.checkpoints import migrate_lightning_progress
from coterie.training.serialization import copy_to_cpu

Numbers = list[dict[str, Any]]


class FitProgress:
    """The callbacks, the schedulers and the counters of the script's own classes."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._context = copy_context()  # Lightning is not patched in the worker's own context.
        self._model = trainer.lightning_module
        self._owners = [self._model, *filter(has_own_state, trainer.callbacks)]
        self._numbers: Numbers = []  # as they were when the step began
        self.num_taken = 0  # batches of this epoch before the step
        self.has_parts = False  # whether each agent holds only its part of this epoch's metrics
        self.has_loaded_part = False
        self._weights: dict[str, Any] | None = None
        self._validation_limit = trainer.limit_val_batches

    def begin_step(self, num_taken: int) -> None:
        """Record what the hooks of a step may change before a peer requests the state."""
        self._numbers = self.numbers()
        self.num_taken = num_taken

    def numbers(self) -> Numbers:
        """Return the numeric attributes of the module and the callbacks."""
        return [
            {name: value for name, value in vars(each).items() if type(value) in (int, float, bool)}
            for each in self._owners
        ]

    def load_numbers(self, numbers: Numbers) -> None:
        """Set the attributes that `numbers` has returned."""
        for owner, values in zip(self._owners, numbers, strict=False):
            vars(owner).update(values)

    def hold_weights(self) -> None:
        """Keep the peer's weights, because hooks may change them again in the missed steps."""
        self._weights = self._weights or copy_to_cpu(self._model.state_dict())

    def state_dict(self) -> dict[str, Any]:
        for logger in self._trainer.loggers:  # An interruption would lose their buffered rows.
            self._context.run(logger.save)
        metrics = self._trainer.callback_metrics
        return {
            "folder": os.getcwd(),
            "numbers": self._numbers,
            "num_taken": self.num_taken,
            "has_parts": self.has_parts,
            "metrics": {name: value.detach() for name, value in metrics.items()},
            "tensors": [_tensors_of(each) for each in self._owners[1:]],
            "stateful": [each.state_dict() for each in self._stateful()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = migrate_lightning_progress(state, os.getcwd())
        if self._weights is not None:
            self._model.load_state_dict(self._weights)
            self._trainer.limit_val_batches = self._validation_limit
            self._weights = None
        for each, values in zip(self._stateful(), state["stateful"], strict=True):
            if hasattr(each, "best_k_models") and not os.path.isdir(values["dirpath"] or ""):
                values = _in_own_folder(values, state["folder"])
            # In a new log folder, ModelCheckpoint would forget its best files.
            if hasattr(each, "best_k_models") and os.path.isdir(values["dirpath"] or ""):
                each.dirpath = values["dirpath"]
            if values:
                each.load_state_dict(values)
        for owner, tensors in zip(self._owners[1:], state["tensors"], strict=True):
            for name, own in _tensors_of(owner).items():
                own.data = tensors.get(name, own).to(own.device, copy=True)
        self._numbers, self.num_taken = state["numbers"], state["num_taken"]
        self.load_numbers(self._numbers)
        self.has_loaded_part = state["has_parts"]
        self._trainer.callback_metrics.update(state["metrics"])

    def _stateful(self) -> list[Any]:
        trainer = self._trainer
        held = [value for owner in self._owners[1:] for value in vars(owner).values()]
        averages = [v for v in held if isinstance(v, nn.Module) and v is not self._model]
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        return [*trainer.callbacks, *schedulers, *averages, *filter(None, [trainer.datamodule])]


def _in_own_folder(value: Any, folder: str) -> Any:
    """Replace the paths below a peer's project folder with those below this agent's."""
    if isinstance(value, dict):
        return {_in_own_folder(k, folder): _in_own_folder(v, folder) for k, v in value.items()}
    if isinstance(value, str) and value.startswith((f"{folder}/", f"{folder}\\")):
        return os.path.join(os.getcwd(), *re.split(r"[/\\]", value[len(folder) + 1 :]))
    return os.getcwd() if isinstance(value, str) and value == folder else value


def has_own_state(callback: object) -> bool:
    """Return whether a callback may hold training state beyond its `state_dict`."""
    module = type(callback).__module__
    is_built_in = module.startswith(("lightning.", "pytorch_lightning.", "coterie."))
    return not is_built_in or module.endswith("weight_averaging")


def _tensors_of(callback: object) -> dict[str, Tensor]:
    """Return the tensors in a callback's attributes, and in their lists and dicts."""
    found = {}
    for name, value in vars(callback).items():
        listed = enumerate(value if isinstance(value, list) else [value])
        for key, each in value.items() if isinstance(value, dict) else listed:
            if isinstance(each, Tensor) and not each.requires_grad:
                found[f"{name}.{key}"] = each
    return found
