"""Models of Keras 3 on its torch backend, and what Keras's own trainer does for them in a step.

Keras is not imported here: a caller with Keras objects has loaded it.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import JobError

GLOBAL_GENERATOR = "global_seed_generator"  # by which Keras keeps it
STEP_METHODS = ("train_step", "test_step", "compute_loss", "compute_metrics")


class KerasNet(nn.Module):
    """A Keras model as a torch module.

    Keras numbers layers per process (`dense_7`) and takes the training mode as an argument. Here
    weights are numbered per model, and `train()` sets the mode. Weights that no gradient trains,
    such as the statistics of batch normalisation, are buffers. `keras` is the Keras model with the
    same weights: save it by `net.keras.save(...)`.
    """

    keras: Any

    def __init__(self, model: Any) -> None:
        super().__init__()
        check_keras_backend()
        layers = model._flatten_layers()
        if unbuilt := next((layer.name for layer in layers if not layer.built), ""):
            raise JobError(
                f"expected a built Keras model, found {unbuilt} in {model.name} without weights; "
                "give the model an Input, or call it on a batch"
            )
        self.__dict__["keras"] = model  # no submodule, whose parameters would be listed twice
        self._takes_training = "training" in inspect.signature(model.call).parameters
        trained_ids = {id(weight) for layer in layers for weight in layer._trainable_variables}
        for name, weight in zip(weight_names(model.weights), model.weights, strict=True):
            if id(weight) in trained_ids:  # also while its layer is frozen
                self.register_parameter(name, weight.value)
            else:
                self.register_buffer(name, weight.value)
        for name, buffer in _wrapped_buffers(layers):
            self.register_buffer(name, buffer)
        self._register_generators()

    def _register_generators(self) -> None:
        """Have the states of random generators on the model's device, but not among its weights."""
        weight_ids = {id(weight) for weight in self.keras.weights}
        states = [v.value for v in self.keras.variables if id(v) not in weight_ids]
        # Keras makes a common generator for layers without one when it is first used.
        self._common_generator = sys.modules["keras"].random.SeedGenerator()
        states.append(self._common_generator.state.value)
        self._generator_names = [f"generator_{index}" for index in range(len(states))]
        for name, state in zip(self._generator_names, states, strict=True):
            self.register_buffer(name, state, persistent=False)

    def forward(self, inputs: Any) -> Any:
        """The model's output, in the module's present mode."""
        options = {"training": self.training} if self._takes_training else {}
        with self._keras_scope():
            return self.keras(inputs, **options)

    def added_losses(self) -> list[Tensor]:
        """Regularizers, and what layers added by `add_loss` in the last call."""
        with self._keras_scope():
            return [loss.sum() for loss in self.keras.losses]

    def add_penalty_gradients(self, factors: Mapping[int, float]) -> None:
        """Add the gradients of regularizers, times a factor for each weight, by its identity."""
        for weight in self.keras.trainable_weights:
            if weight.regularizer is None or id(weight.value) not in factors:
                continue
            with torch.enable_grad(), self._keras_scope():
                penalty = weight.regularizer(weight).sum()
            (gradient,) = torch.autograd.grad(penalty, weight.value)
            weight.value.grad.add_(gradient, alpha=factors[id(weight.value)])

    def apply_constraints(self, only_trained: bool = False) -> None:
        """Apply the constraints of weights; with `only_trained`, of those that have a gradient."""
        with torch.no_grad(), self._keras_scope():
            for weight in self.keras.trainable_weights:
                has_gradient = weight.value.grad is not None
                if weight.constraint is not None and (has_gradient or not only_trained):
                    weight.assign(weight.constraint(weight))

    @property
    def has_constraints(self) -> bool:
        """Whether a weight has a constraint."""
        return any(weight.constraint is not None for weight in self.keras.trainable_weights)

    @property
    def generator_states(self) -> list[Tensor]:
        """The states of the generators of its layers, such as those of dropout: (seed, count)."""
        return [self.get_buffer(name) for name in self._generator_names]

    @contextlib.contextmanager
    def _keras_scope(self) -> Iterator[None]:
        """Let Keras use this model's device and generator in place of its global ones."""
        keras_state = sys.modules["keras.src.backend.common.global_state"]
        global_generator = keras_state.get_global_attribute(GLOBAL_GENERATOR)
        keras_state.set_global_attribute(GLOBAL_GENERATOR, self._common_generator)
        try:
            with keras_device(self.get_buffer(self._generator_names[-1])):
                yield
        finally:
            keras_state.set_global_attribute(GLOBAL_GENERATOR, global_generator)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> KerasNet:
        """Move or convert in place, where torch would replace buffers that Keras has as well."""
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
    """The Keras models in a module, with what a step does beside the loss and the optimizer.

    Constraints are applied after each step of `optimizer`, as Keras's own do.

    >>> KerasParts(nn.Identity()).total_loss(torch.ones(()))
    tensor(1.)
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer | None = None) -> None:
        self._nets = [each for each in model.modules() if isinstance(each, KerasNet)]
        if optimizer is not None and self.has_constraints:
            optimizer.register_step_post_hook(lambda *_: self.apply_constraints(only_trained=True))

    @property
    def generator_states(self) -> list[Tensor]:
        """See `KerasNet`."""
        return [state for net in self._nets for state in net.generator_states]

    def total_loss(self, loss: Tensor) -> Tensor:
        """A loss, and what the layers add to it."""
        return sum((added for net in self._nets for added in net.added_losses()), start=loss)

    def restore_penalties(self, scaled: Sequence[tuple[nn.Parameter, float]]) -> None:
        """Give regularizers their full gradient again, after gradients were scaled by factors.

        A factor corrects how many samples of a task a batch has, which regularizers do not see.
        """
        factors = {id(parameter): factor for parameter, factor in scaled}
        for net in self._nets if scaled else ():
            net.add_penalty_gradients({key: 1 - factor for key, factor in factors.items()})

    @property
    def has_constraints(self) -> bool:
        """Whether a weight has a constraint."""
        return any(net.has_constraints for net in self._nets)

    def apply_constraints(self, only_trained: bool = False) -> None:
        """Apply constraints; with `only_trained`, to weights that have a gradient."""
        for net in self._nets:
            net.apply_constraints(only_trained)


def weight_names(weights: Sequence[Any]) -> Iterator[str]:
    """A name for each weight that is equal in all processes.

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
    """A Keras model as a `KerasNet`; other modules are returned unchanged.

    Raises JobError for a model that Keras's own trainer would train in another way.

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
    """Give a tensor the mask that Keras attached to its source, changed in the same way.

    >>> keep_mask(torch.ones(2), torch.ones(1), lambda mask: mask[:1])
    tensor([1.])
    """
    mask = getattr(source, "_keras_mask", None)
    if mask is not None and result is not source:
        result._keras_mask = change(mask)  # type: ignore[attr-defined]
    return result


def keras_device(tensor: Tensor) -> contextlib.AbstractContextManager[Any]:
    """Have Keras compute where a tensor is, and not on the first GPU."""
    scope: contextlib.AbstractContextManager[Any] = sys.modules["keras"].device(str(tensor.device))
    return scope


def check_keras_backend() -> None:
    """Raise JobError if Keras runs on another backend than torch."""
    found = sys.modules["keras"].backend.backend()
    if found != "torch":
        raise JobError(
            f"expected Keras on its torch backend, found {found}; set KERAS_BACKEND=torch before "
            "keras is imported"
        )


def _check_is_trained_plainly(model: Any, keras: Any) -> None:
    """Raise JobError for what only Keras's own trainer does."""
    own_loop = "use a loop of your own, with coterie.join()"
    for method in STEP_METHODS:
        if getattr(type(model), method) is not getattr(keras.Model, method):
            raise JobError(
                f"expected a Keras model with the usual training step, found {method}() in "
                f"{type(model).__name__}, which would not be called; add losses by add_loss(), or "
                + own_loop
            )
    if model.dtype_policy.name == "mixed_float16":
        raise JobError(
            f"expected {model.name} to compute in float32 or mixed_bfloat16, found mixed_float16, "
            f"for which Keras scales the loss; choose mixed_bfloat16, or {own_loop}"
        )
    if any(getattr(weight, "overwrite_with_gradient", False) for weight in model.weights):
        raise JobError(
            f"expected weights that an optimizer trains, found float8 scales in {model.name}; "
            "choose another policy than float8"
        )


def _wrapped_buffers(layers: Sequence[Any]) -> Iterator[tuple[str, Tensor]]:
    """Buffers of torch modules in a Keras model: Keras lists only their parameters."""
    wrapper = sys.modules["keras"].layers.TorchModuleWrapper
    modules = [layer.module for layer in layers if isinstance(layer, wrapper)]
    for index, module in enumerate(modules):
        for name, buffer in module.named_buffers():
            yield f"torch_{index}-{name}".replace(".", "-"), buffer


def wrap_keras_loss(loss: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """A Keras loss as a mean of (predictions, targets); others are returned unchanged.

    >>> wrap_keras_loss(max) is max
    True
    """
    return KerasLoss(loss) if _is_keras(loss) else loss


def wrap_keras_metric(metric: Any) -> Any:
    """A Keras metric as a `Meter`; others are returned unchanged.

    >>> wrap_keras_metric(max) is max
    True
    """
    return _KerasMetric(metric) if _is_keras(metric) else metric


def find_lower_is_better(metrics: Mapping[str, Any]) -> set[str]:
    """The metrics that Keras knows as better where they are lower, such as errors.

    >>> find_lower_is_better({"accuracy": max})
    set()
    """
    wrapped = {name: wrap_keras_metric(metric) for name, metric in metrics.items()}
    return {
        name
        for name, metric in wrapped.items()
        if isinstance(metric, _KerasMetric) and getattr(metric.inner, "_direction", "up") == "down"
    }


def mean_weight(loss: Tensor, default: float | None) -> float | None:
    """What a loss is a mean of, where Keras's masks leave out values; else the default.

    >>> import torch
    >>> mean_weight(torch.ones(()), 3.0)
    3.0
    """
    weight: Tensor | None = getattr(loss, "_coterie_weight", None)
    return default if weight is None else float(weight)


class WeightedTargets(NamedTuple):
    """Targets with the weights of samples, the third part of a batch for `model.fit`."""

    targets: Any
    weight: Any


class KerasLoss:
    """A Keras loss as a mean with the argument order of torch."""

    def __init__(self, inner: Any) -> None:
        check_keras_backend()
        inner = inner() if isinstance(inner, type) else inner
        if not hasattr(inner, "reduction"):  # a function: `compile` wraps it like this
            inner = sys.modules["keras.src.losses.losses"].LossFunctionWrapper(inner)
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
    """Of several outputs."""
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
    """Whether an object, class or function is Keras's, possibly in a functools.partial."""
    thing = getattr(thing, "func", thing)
    kinds = thing.__mro__ if isinstance(thing, type) else (thing, *type(thing).__mro__)
    return any(str(getattr(kind, "__module__", "")).split(".")[0] == "keras" for kind in kinds)
