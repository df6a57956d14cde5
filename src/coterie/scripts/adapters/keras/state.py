"""Saves and restores Keras's training state, to repeat a step or to update a returning agent."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from torch import Tensor, nn

from coterie.machine.compute.torch_device import active_generators
from coterie.machine.dependencies.python_random import write_python_states
from coterie.tasks.keras import KerasNet, global_seed_state, set_global_seed_state, weight_names
from coterie.training.serialization import copy_to_cpu

State = dict[str, Any]


class FittedNet(KerasNet):
    """A model that `fit` has built, except for layers that are unused or only run in training."""

    _allows_unbuilt = True


class SharedWeights(nn.Module):
    """A Keras model's weights. Unlike a `KerasNet`, it can be copied whatever its layers are."""

    def __init__(self, net: KerasNet) -> None:
        super().__init__()
        parameters = dict(net.named_parameters())
        for name, values in net.state_dict(keep_vars=True).items():
            (self.register_parameter if name in parameters else self.register_buffer)(name, values)
        self._get_model: Callable[[], Any] = lambda: net.keras  # Copies share a function.

    def forward(self, inputs: Any) -> Any:
        """Run the model with this module's weights, to measure its speed."""
        model = self._get_model()
        values = (getattr(self, name) for name in weight_names(model.weights))
        with sys.modules["keras"].StatelessScope([*zip(model.weights, values, strict=True)]):
            return model(inputs)


class KerasState:
    """The optimizer, the metrics, the random generators and the callbacks of a Keras model."""

    def __init__(self, net: KerasNet) -> None:
        self._net = net
        self.is_custom = False  # whether the script's own `train_step` may change any variable
        self.callbacks: Sequence[Any] = ()
        self.logs: Any = {}  # of the last step
        self.may_cut: bool | None = None  # until the model has been tested in this epoch
        self.script_random: State = {}  # while the worker runs with its own generators
        self.before_step: State | None = None  # until the step is committed
        self.arrived: State | None = None  # from a peer, until the script has reached its step

    def _tensors(self) -> list[Tensor]:
        model = self._net.keras
        variables = model.metrics_variables + (model.optimizer.variables if self.is_custom else [])
        frozen = [p for p in self._net.parameters() if self.is_custom and not p.requires_grad]
        return [*self._net.buffers(), *frozen, *(each.value for each in variables)]

    def read(self, random_state: State | None = None) -> State:
        """Return a copy of what a step changes before the agents exchange their gradients."""
        return {
            "tensors": [each.detach().clone() for each in self._tensors()],
            "random": random_state or _read_random(),
            "logs": self.logs,
            "may_cut": self.may_cut,
        }

    def write(self, state: State) -> None:
        """Set the values that `read` has returned."""
        for own, values in zip(self._tensors(), state["tensors"], strict=False):
            own.data.copy_(values)
        _write_random(state["random"])
        self.logs = state["logs"]
        self.may_cut = state["may_cut"]

    def isolate(self, run: Callable[[], Any]) -> Any:
        """Return a function's result and the state after it, and restore the earlier state."""
        before = self.read()
        try:
            with keeping_random():
                return run(), self.read()
        finally:
            self.write(before)

    def state_dict(self) -> State:
        """Return the state after the last committed step."""
        if self.arrived is not None:
            return {key: value for key, value in self.arrived.items() if key != "weights"}
        step = self.before_step or self.read(self.script_random)
        return step | {
            "logs": as_plain(step["logs"]),
            "optimizer": [each.value for each in self._net.keras.optimizer.variables],
            "callbacks": [dict(self._attributes(each)) for each in self.callbacks],
        }

    def _attributes(self, callback: Any) -> Iterator[tuple[str, Any]]:
        """Yield a callback's numbers, and its copies of the weights, such as the best ones."""
        shapes = [tuple(weight.shape) for weight in self._net.keras.weights]
        for name, value in vars(callback).items():
            arrays = value if type(value) is list else []
            if type(value) in (int, float, bool):
                yield name, value
            elif shapes == [isinstance(each, np.ndarray) and each.shape for each in arrays]:
                yield name, [*map(sys.modules["keras"].ops.convert_to_tensor, arrays)]

    def receive(self, state: State) -> None:
        """Keep a peer's state. Its weights are kept too, since the script may change them again."""
        self.arrived = copy_to_cpu(state | {"weights": self._net.state_dict()})

    def reload_weights(self) -> None:
        """Restore the weights received from a peer, which a replayed callback may have changed."""
        if self.arrived is not None:
            self._net.load_state_dict(self.arrived["weights"])

    def settle(self, is_catching_up: bool) -> None:
        """Undo a step that was not committed, and adopt a peer's state once its step is reached."""
        if self.before_step is not None:
            self.write(self.before_step)
            self.before_step = None
        if (state := self.arrived) is None:
            return
        self.logs = state["logs"]
        if is_catching_up:
            return
        self.reload_weights()
        self.arrived = None
        variables = self._net.keras.optimizer.variables
        for own, values in zip(variables, state["optimizer"], strict=True):
            own.assign(values)
        self.write(state)
        as_array = sys.modules["keras"].ops.convert_to_numpy
        for callback, attributes in zip(self.callbacks, state["callbacks"], strict=False):
            for name, value in attributes.items():
                vars(callback)[name] = [*map(as_array, value)] if type(value) is list else value


def _read_random() -> State:
    return {
        "torch": [each.get_state() for each in active_generators()],
        "keras": global_seed_state(),
    }


def _write_random(state: State) -> None:
    for generator, values in zip(active_generators(), state["torch"], strict=False):
        if values.shape == generator.get_state().shape:  # A peer may have another accelerator.
            generator.set_state(values)
    set_global_seed_state(state["keras"])


@contextmanager
def keeping_random() -> Iterator[State]:
    """Restore all global generators after this block, and yield those of torch and Keras."""
    state = _read_random()
    numpy_state = np.random.get_state()
    python_state = random.getstate()
    try:
        yield state
    finally:
        _write_random(state)
        write_python_states((numpy_state, python_state))


def as_plain(logs: Any) -> Any:
    """Convert the tensors in Keras's logs to numbers and lists."""
    keras = sys.modules["keras"]
    return keras.tree.map_structure(lambda each: keras.ops.convert_to_numpy(each).tolist(), logs)
