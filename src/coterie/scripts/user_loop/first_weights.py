"""Gives a script's model the weights of the run that --from names, as soon as the model is known.

The script's set-up must then see no other weights. A script that has copied or evaluated its model
before that point, or that changes the weights afterwards, is refused.
"""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from weakref import WeakValueDictionary

import torch
from safetensors.torch import load
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.nn.parameter import is_lazy

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import never_compiled, uncompiled
from coterie.training.start_weights import load_start_weights

NUM_COMPARED = 64  # values of each weight
ROUNDING = 2**-7  # A framework may convert the model to half precision.
OWN_LOADING = "remove --from and load the weights in the script"
COPY_ERROR = (
    "The script has copied the weight {name} before {place} loaded the weights of --from, so the "
    "copy lacks them. Make copies such as an EMA or a teacher after that point, delete those that "
    f"are no longer needed, or {OWN_LOADING}."
)
EVALUATED_ERROR = (
    "The script has evaluated its model before {place} loaded the weights of --from. Evaluate it "
    f"after that point, or {OWN_LOADING}."
)
OTHER_MODEL_ERROR = (
    "The weights of --from were loaded by {place} into another model than the one that the script "
    f"trains. Pass the trained model first, or {OWN_LOADING}."
)
CHANGED_ERROR = (
    "The script changes the weight {name} after {place} has loaded the weights of --from. Remove "
    "the code that loads or initialises it, or remove --from."
)


class FirstWeights:
    """The weights with which a script's training begins. Without files, nothing happens."""

    def __init__(self, files: Sequence[bytes]) -> None:
        self._files = files
        self._hooks = ExitStack()
        self._evaluated = WeakValueDictionary[int, nn.Module]()
        self._place = ""  # that has loaded the weights
        self._loaded: dict[str, tuple[Tensor, Tensor]] = {}  # each parameter and some of its values

    @property
    def are_pending(self) -> bool:
        """Whether the weights still wait for a model."""
        return bool(self._files) and not self._place

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Note the modules that are evaluated until the weights are loaded."""

        def note(module: nn.Module, _: object) -> None:
            is_evaluation = not (module.training and torch.is_grad_enabled())
            if is_evaluation and not any(map(is_lazy, module.parameters())):
                self._evaluated[id(module)] = module

        with self._hooks:
            if self.are_pending:
                self._hooks.enter_context(register_module_forward_pre_hook(never_compiled(note)))
            yield

    def stop_watching(self) -> None:
        """Ignore further calls of the model, with which a framework only builds it."""
        self._hooks.close()

    def offer(self, model: nn.Module, place: str, original: nn.Module | None = None) -> None:
        """Load the weights if they fit a model, which may be incomplete or may not be trained.

        `original` is the module that the script calls, if `model` only holds its weights.
        """
        if self.are_pending:
            with suppress(_Misfit):
                self._load(uncompiled(model), place, original)

    def require(self, model: nn.Module, place: str) -> None:
        """Load the weights into the model that is trained, unless they have been loaded."""
        if self.are_pending:
            self._load(uncompiled(model), place, None)

    def begin_training(self, model: nn.Module, is_continued: bool) -> None:
        """Check that the model has the weights. A continued script may have loaded later ones."""
        self.require(model, "the first training step")
        loaded, self._loaded = self._loaded, {}
        own = {id(each) for each in model.parameters()}
        for name, (parameter, values) in loaded.items():
            if id(parameter) not in own:
                raise JobError(OTHER_MODEL_ERROR.format(place=self._place))
            is_kept = torch.allclose(_some(parameter).to(values), values, ROUNDING, 1e-7, True)
            if not (is_kept or is_continued):
                raise JobError(CHANGED_ERROR.format(name=name, place=self._place))

    def _load(self, model: nn.Module, place: str, original: nn.Module | None) -> None:
        weights = {name: each for data in self._files for name, each in load(data).items()}
        copied = _copied_weight(model, weights)
        try:
            load_start_weights(model, weights)
        except JobError as error:
            raise _Misfit(str(error)) from None
        self.stop_watching()
        if copied:
            raise JobError(COPY_ERROR.format(name=copied, place=place))
        parts = [*model] if isinstance(model, nn.ModuleList) else []
        if any(id(each) in self._evaluated for each in (model, original, *parts)):
            raise JobError(EVALUATED_ERROR.format(place=place))
        self._place = place
        self._loaded = {name: (each, _some(each)) for name, each in model.named_parameters()}


class _Misfit(JobError):
    """The weights belong to another model."""


def _copied_weight(model: nn.Module, weights: Mapping[str, Tensor]) -> str:
    """Return the name of a weight that is about to change and has a copy in this process, or ""."""
    own = {name: each for name, each in model.state_dict().items() if _has_values(each)}
    addresses = {each.data_ptr() for each in (*own.values(), *weights.values())}
    changing = defaultdict[torch.Size, list[tuple[str, Tensor]]](list)
    for name, weight in own.items():
        values = _some(weight)
        # A constant, such as a bias of zeros, equals tensors that are no copies.
        if name in weights and (values != values[0]).any() and not _equals(weights[name], values):
            changing[weight.shape].append((name, values))
            addresses.add(values.data_ptr())
    gc.collect()
    for each in gc.get_objects():
        if _has_values(each) and each.shape in changing and each.data_ptr() not in addresses:
            for name, values in changing[each.shape]:
                if _equals(each, values):
                    return name
    return ""


def _has_values(thing: object) -> bool:
    if type(thing) not in (Tensor, nn.Parameter):  # `isinstance` would wake up lazy proxies.
        return False
    assert isinstance(thing, Tensor)
    is_dense = thing.layout == torch.strided and not (thing.is_meta or thing.is_nested)
    return is_dense and thing.is_floating_point() and thing.numel() > 0


def _equals(tensor: Tensor, values: Tensor) -> bool:
    """Compare some values of two tensors, of which one may have been rounded."""
    own = _some(tensor)
    return own.equal(values.to(own.dtype)) or own.to(values.dtype).equal(values)


def _some(tensor: Tensor) -> Tensor:
    flat = tensor.detach().flatten()
    return flat[:: max(1, len(flat) // NUM_COMPARED)].to("cpu", copy=True)
