"""Supports Keras 3 models, losses and metrics on the torch backend.

This module does not import Keras, because a caller with Keras objects has already done so.
"""

from __future__ import annotations

import contextlib
import copy
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import JobError
from coterie.machine.dependencies.private_names import missing_error, require, resolve
from coterie.machine.dependencies.signatures import signature_of

GLOBAL_STATE = "keras.src.backend.common.global_state"
GLOBAL_GENERATOR = "global_seed_generator"  # its key in Keras's global state
STEP_METHODS = ("train_step", "test_step", "compute_loss", "compute_metrics")


class KerasNet(nn.Module):
    """Wraps a Keras model as a torch module.

    Tasks wrap Keras models automatically, so this class is needed only in your own training loop.
    Weights get names that are the same in every process, unlike Keras's `dense_7`, and `train()`
    sets the training mode. Non-trainable weights, such as batch normalisation statistics, become
    buffers.

    Args:
        model: A built Keras model.

    Attributes:
        keras: The Keras model, which shares the weights. Save it with `net.keras.save(...)`.

    Raises:
        JobError: If the model is not built, or Keras does not use the torch backend.
    """

    keras: Any
    _allows_unbuilt = False

    def __init__(self, model: Any) -> None:
        super().__init__()
        check_keras_backend()
        for name in ("_apply", "_buffers"):  # for the override below
            require("torch", nn.Module(), name)
        layers = keras_layers(model)
        unbuilt = next((layer.name for layer in layers if not layer.built), "")
        if unbuilt and not self._allows_unbuilt:
            raise JobError(
                f"The layer {unbuilt} of the Keras model {model.name} is not built. Give the model "
                "an Input, or call it on a batch first."
            )
        self.__dict__["keras"] = model  # a submodule would list the parameters twice
        self._takes_training = "training" in signature_of(model.call).parameters
        trained = (require("keras", layer, "_trainable_variables") for layer in layers)
        trained_ids = {id(weight) for weights in trained for weight in weights}
        for name, weight in zip(weight_names(model.weights), model.weights, strict=True):
            if id(weight) in trained_ids:  # also while its layer is frozen
                self.register_parameter(name, weight.value)
            else:
                self.register_buffer(name, weight.value)
        for name, buffer in _wrapped_buffers(layers):
            self.register_buffer(name, buffer)
        self._register_generators()
        _require_masks(layers)

    def _register_generators(self) -> None:
        """Register the random states as non-persistent buffers, so that they follow the device."""
        weight_ids = {id(weight) for weight in self.keras.weights}
        states = [v.value for v in self.keras.variables if id(v) not in weight_ids]
        # Layers without their own generator would otherwise share a global one.
        self._common_generator = sys.modules["keras"].random.SeedGenerator()
        states.append(self._common_generator.state.value)
        self._generator_names = [f"generator_{index}" for index in range(len(states))]
        for name, state in zip(self._generator_names, states, strict=True):
            self.register_buffer(name, state, persistent=False)
        find_generator = resolve("keras.src.random.seed_generator:global_seed_generator")
        with self._keras_scope():
            if find_generator() is not self._common_generator:
                raise missing_error("keras", GLOBAL_GENERATOR)

    def forward(self, inputs: Any) -> Any:
        """Call the Keras model in the module's current mode."""
        options = {"training": self.training} if self._takes_training else {}
        with self._keras_scope():
            return self.keras(inputs, **options)

    def added_losses(self) -> list[Tensor]:
        """Return the regularizer penalties and the `add_loss` terms of the last call."""
        with self._keras_scope():
            return [loss.sum() for loss in self.keras.losses]

    def add_penalty_gradients(self, factors: Mapping[int, float]) -> None:
        """Add the regularizers' gradients, scaled by `factors`, which is keyed by `id(weight)`."""
        for weight in self.keras.trainable_weights:
            if weight.regularizer is None or id(weight.value) not in factors:
                continue
            with torch.enable_grad(), self._keras_scope():
                penalty = weight.regularizer(weight).sum()
            (gradient,) = torch.autograd.grad(penalty, weight.value)
            weight.value.grad.add_(gradient, alpha=factors[id(weight.value)])

    def apply_constraints(self, only_trained: bool = False) -> None:
        """Apply the weight constraints. With `only_trained`, skip weights without a gradient."""
        with torch.no_grad(), self._keras_scope():
            for weight in self.keras.trainable_weights:
                has_gradient = weight.value.grad is not None
                if weight.constraint is not None and (has_gradient or not only_trained):
                    weight.assign(weight.constraint(weight))

    @property
    def has_constraints(self) -> bool:
        """Whether any weight has a constraint."""
        return any(weight.constraint is not None for weight in self.keras.trainable_weights)

    @property
    def generator_states(self) -> list[Tensor]:
        """The (seed, counter) states of the layers' random generators, as used by dropout."""
        return [self.get_buffer(name) for name in self._generator_names]

    @contextlib.contextmanager
    def _keras_scope(self) -> Iterator[None]:
        """Make Keras use this model's device and generator instead of its global ones."""
        set_global = resolve(f"{GLOBAL_STATE}:set_global_attribute")
        global_generator = resolve(f"{GLOBAL_STATE}:get_global_attribute")(GLOBAL_GENERATOR)
        set_global(GLOBAL_GENERATOR, self._common_generator)
        try:
            with keras_device(self.get_buffer(self._generator_names[-1])):
                yield
        finally:
            set_global(GLOBAL_GENERATOR, global_generator)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> KerasNet:
        """Move or convert buffers in place, because Keras holds references to them."""
        buffers = dict(self._buffers)
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        for name, buffer in buffers.items():
            moved = self._buffers[name]
            if buffer is not None and moved is not None:
                buffer.data = moved.data
                self._buffers[name] = buffer
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> KerasNet:
        keras_copy = copy.deepcopy(self.keras, memo)
        keras_copy.set_weights(self.keras.get_weights())
        return KerasNet(keras_copy).train(self.training)


class KerasParts:
    """The Keras models within a module, and the extra work that they need in a training step.

    If `optimizer` is given, constraints are applied after each of its steps, as in Keras.

    >>> KerasParts(nn.Identity()).total_loss(torch.ones(()))
    tensor(1.)
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer | None = None) -> None:
        self._nets = [each for each in model.modules() if isinstance(each, KerasNet)]
        if optimizer is not None and self.has_constraints:
            optimizer.register_step_post_hook(lambda *_: self.apply_constraints(only_trained=True))

    @property
    def generator_states(self) -> list[Tensor]:
        """The random states of all Keras layers."""
        return [state for net in self._nets for state in net.generator_states]

    def total_loss(self, loss: Tensor) -> Tensor:
        """Add the regularizers and `add_loss` terms to a loss."""
        return sum((added for net in self._nets for added in net.added_losses()), start=loss)

    def restore_penalties(self, scaled: Sequence[tuple[nn.Parameter, float]]) -> None:
        """Undo the scaling of the regularizers' gradients after parameters' gradients were scaled.

        The factors correct for a task's share of the batch, on which regularizers do not depend.
        """
        factors = {id(parameter): factor for parameter, factor in scaled}
        for net in self._nets if scaled else ():
            net.add_penalty_gradients({key: 1 - factor for key, factor in factors.items()})

    @property
    def has_constraints(self) -> bool:
        """Whether any weight has a constraint."""
        return any(net.has_constraints for net in self._nets)

    def apply_constraints(self, only_trained: bool = False) -> None:
        """Apply the weight constraints. With `only_trained`, skip weights without a gradient."""
        for net in self._nets:
            net.apply_constraints(only_trained)


def keras_layers(model: Any) -> list[Any]:
    """Return a Keras model and all layers within it."""
    return list(require("keras", model, "_flatten_layers")())


def global_seed_state() -> Tensor | None:
    """Return the state of this thread's Keras generator, or None if it has not been used yet."""
    generator = resolve(f"{GLOBAL_STATE}:get_global_attribute")(GLOBAL_GENERATOR)
    return None if generator is None else generator.state.value.detach().clone()


def set_global_seed_state(state: Tensor | None) -> None:
    """Restore a result of `global_seed_state`."""
    generator = None
    if state is not None:
        generator = sys.modules["keras"].random.SeedGenerator(0, name=GLOBAL_GENERATOR)
        generator.state.assign(state)
    resolve(f"{GLOBAL_STATE}:set_global_attribute")(GLOBAL_GENERATOR, generator)


def weight_names(weights: Sequence[Any]) -> Iterator[str]:
    """Yield a name for each weight that is the same in every process.

    >>> from types import SimpleNamespace
    >>> paths = ["net_3/dense_7/kernel", "net_3/dense_7/bias", "net_3/dense_8/kernel", "variable_4"]
    >>> list(weight_names([SimpleNamespace(path=path) for path in paths]))
    ['dense-kernel', 'dense-bias', 'dense_1-kernel', 'net-variable']
    """
    layers: dict[str, str] = {}
    layer_counts: dict[str, int] = {}
    name_counts: dict[str, int] = {}
    for weight in weights:
        layer, _, weight_name = weight.path.rpartition("/")
        if not layer:  # a parameter of a wrapped torch module, which Keras numbers per process
            weight_name = re.sub(r"^variable_\d+$", "variable", weight_name)
        if layer not in layers:
            stem = re.sub(r"_\d+$", "", layer.rpartition("/")[2]) or "net"
            layer_counts[stem] = layer_counts.get(stem, -1) + 1
            layers[layer] = f"{stem}_{layer_counts[stem]}" if layer_counts[stem] else stem
        name = f"{layers[layer]}-{weight_name}".replace(".", "-")
        name_counts[name] = name_counts.get(name, -1) + 1
        yield f"{name}~{name_counts[name]}" if name_counts[name] else name


def wrap_keras_model(module: nn.Module) -> nn.Module:
    """Wrap a Keras model in a `KerasNet`, and return any other module unchanged.

    Raises JobError if Keras's own trainer would train the model differently.

    >>> wrap_keras_model(nn.Identity())
    Identity()
    """
    keras = sys.modules.get("keras")
    if keras is None or not isinstance(module, KerasNet | keras.Model):
        return module
    net = module if isinstance(module, KerasNet) else KerasNet(module)
    _check_is_trained_plainly(net.keras, keras)
    return net


def keep_mask(source: Any, result: Tensor, change: Callable[[Any], Any]) -> Tensor:
    """Copy the Keras mask of `source` to `result`, applying the same `change` to it.

    >>> keep_mask(torch.ones(2), torch.ones(1), lambda mask: mask[:1])
    tensor([1.])
    """
    mask = getattr(source, "_keras_mask", None)
    if mask is not None and result is not source:
        result._keras_mask = change(mask)  # type: ignore[attr-defined]
    return result


def _require_masks(layers: Sequence[Any]) -> None:
    """Raise JobError if a layer may create masks, but Keras stores them under an unknown name."""
    keras = sys.modules["keras"]
    if any(type(each).compute_mask is not keras.Layer.compute_mask for each in layers):
        with keras_device(probe := torch.ones(1, 1, 1)):
            require("keras", keras.layers.Masking(name="probe")(probe), "_keras_mask")


def keras_device(tensor: Tensor) -> contextlib.AbstractContextManager[Any]:
    """Make Keras compute on a tensor's device instead of the first GPU."""
    scope: contextlib.AbstractContextManager[Any] = sys.modules["keras"].device(str(tensor.device))
    return scope


def check_keras_backend() -> None:
    """Raise JobError unless Keras uses the torch backend."""
    found = sys.modules["keras"].backend.backend()
    if found != "torch":
        raise JobError(
            f"Keras uses the {found} backend, but Coterie needs torch. Set KERAS_BACKEND=torch "
            "before importing keras."
        )


def _check_is_trained_plainly(model: Any, keras: Any) -> None:
    """Raise JobError if the model needs features of Keras's own trainer."""
    own_loop = "write your own training loop with coterie.join()."
    for method in STEP_METHODS:
        if getattr(type(model), method) is not getattr(keras.Model, method):
            raise JobError(
                f"{type(model).__name__} overrides {method}(), which Coterie would not call. "
                f"Add extra losses with add_loss(), or {own_loop}"
            )
    if model.dtype_policy.name == "mixed_float16":
        raise JobError(
            f"{model.name} uses mixed_float16, which needs Keras's loss scaling. Use float32 or "
            f"mixed_bfloat16, or {own_loop}"
        )
    if any(getattr(weight, "overwrite_with_gradient", False) for weight in model.weights):
        raise JobError(
            f"{model.name} has float8 scales, which only Keras's own optimizers can update. Use "
            "another dtype policy."
        )


def _wrapped_buffers(layers: Sequence[Any]) -> Iterator[tuple[str, Tensor]]:
    """Yield the buffers of torch modules within a Keras model, which Keras does not list."""
    wrapper = sys.modules["keras"].layers.TorchModuleWrapper
    modules = [layer.module for layer in layers if isinstance(layer, wrapper)]
    for index, module in enumerate(modules):
        for name, buffer in module.named_buffers():
            yield f"torch_{index}-{name}".replace(".", "-"), buffer


def wrap_keras_loss(loss: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Adapt a Keras loss to (predictions, targets), and return any other loss unchanged.

    >>> wrap_keras_loss(max) is max
    True
    """
    return KerasLoss(loss) if _is_keras(loss) else loss


def wrap_keras_metric(metric: Any) -> Any:
    """Adapt a Keras metric to `Meter`, and return any other metric unchanged.

    >>> wrap_keras_metric(max) is max
    True
    """
    return _KerasMetric(metric) if _is_keras(metric) else metric


def find_lower_is_better(metrics: Mapping[str, Any]) -> set[str]:
    """Return the names of the Keras metrics for which lower is better.

    >>> find_lower_is_better({"accuracy": max})
    set()
    """
    wrapped = {name: wrap_keras_metric(metric) for name, metric in metrics.items()}
    return {
        name
        for name, metric in wrapped.items()
        if isinstance(metric, _KerasMetric) and _is_lower_better(metric.inner)
    }


def _is_lower_better(metric: Any) -> bool:
    if not hasattr(metric, "_direction"):  # Many metrics have none, but this one must have it.
        with keras_device(torch.ones(())):
            require("keras", sys.modules["keras"].metrics.MeanSquaredError(), "_direction")
    return getattr(metric, "_direction", "up") == "down"


def mean_weight(loss: Tensor, default: float | None) -> float | None:
    """Return the number of unmasked values that a Keras loss averages, or else `default`.

    >>> import torch
    >>> mean_weight(torch.ones(()), 3.0)
    3.0
    """
    weight: Tensor | None = getattr(loss, "_coterie_weight", None)
    return default if weight is None else float(weight)


class WeightedTargets(NamedTuple):
    """Targets with sample weights, which are the third item of a batch in `model.fit`."""

    targets: Any
    weight: Any


class KerasLoss:
    """A Keras loss with torch's argument order."""

    def __init__(self, inner: Any) -> None:
        check_keras_backend()
        inner = inner() if isinstance(inner, type) else inner
        if not hasattr(inner, "reduction"):  # a function: `compile` wraps it like this
            inner = resolve("keras.src.losses.losses:LossFunctionWrapper")(inner)
        self._inner = inner
        is_mean = inner.reduction in ("sum_over_batch_size", "mean", "mean_with_sample_weight")
        self.reduction = "mean" if is_mean else str(inner.reduction).lower()

    def __call__(self, predictions: Any, targets: Any) -> Tensor:
        weight: Any = None
        if isinstance(targets, WeightedTargets):
            targets, weight = targets
        first = predictions if isinstance(predictions, Tensor) else _first_tensor(predictions)
        with keras_device(first):
            loss: Tensor = self._inner(targets, predictions, weight)
        mask = getattr(predictions, "_keras_mask", None)
        if weight is not None and self._inner.reduction == "mean_with_sample_weight":
            mask = weight if mask is None else weight.reshape(len(mask), -1) * mask
        if mask is not None:
            loss._coterie_weight = mask.sum()  # type: ignore[attr-defined]
        return loss


def _first_tensor(outputs: Any) -> Tensor:
    found: Tensor = sys.modules["keras"].tree.flatten(outputs)[0]
    return found


class _KerasMetric:
    """A Keras metric with the interface of `Meter`."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner() if isinstance(inner, type) else inner
        if not hasattr(self.inner, "update_state"):
            self.inner = sys.modules["keras"].metrics.MeanMetricWrapper(inner)

    def reset(self) -> None:
        self.inner.reset_state()

    def update(self, predictions: Any, targets: Any, /) -> None:
        self.inner.update_state(targets, predictions)

    def compute(self) -> float:
        return float(self.inner.result())


def _is_keras(thing: object) -> bool:
    """Return whether an object, class, function or partial comes from Keras."""
    thing = getattr(thing, "func", thing)
    kinds = thing.__mro__ if isinstance(thing, type) else (thing, *type(thing).__mro__)
    return any(str(getattr(kind, "__module__", "")).split(".")[0] == "keras" for kind in kinds)
