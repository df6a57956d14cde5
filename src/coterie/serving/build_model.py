"""Builds the model of a job without its data, and loads weights into it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from coterie.config.task_specs import (
    AnySpec,
    ClustersSpec,
    ContrastiveSpec,
    LightningSpec,
    MultiSpec,
    SeparateSpec,
)
from coterie.errors import CheckpointError, JobError
from coterie.machine.torch_device import fork_random_state
from coterie.machine.torch_internals import COMPILED_PREFIX
from coterie.runs.signature import Signature
from coterie.tasks.kinds import model_source
from coterie.tasks.lightning.task import set_up_module
from coterie.tasks.network import MultiTaskNet
from coterie.tasks.references import instantiate
from coterie.tasks.samples import built
from coterie.training.serialization import find_difference

Weights = Mapping[str, Tensor]
WRAPPER_PREFIXES = ("module.", COMPILED_PREFIX, "model.")  # of DataParallel, compile and trainers


def read_weights(path: Any) -> dict[str, Tensor]:
    """The tensors of a safetensors file by name; CheckpointError if it is none."""
    try:
        with safe_open(path, framework="pt") as file:
            return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except FileNotFoundError:
        raise
    except (SafetensorError, OSError) as error:
        raise CheckpointError(
            f"expected a safetensors file at {path}, found: {error}; save the weights by "
            "safetensors.torch.save_file(model.state_dict(), path)"
        ) from error


def build_from_job(spec: AnySpec, root: str, weights: Weights, signature: Signature) -> nn.Module:
    """The model that a job describes, with trained weights."""
    with fork_random_state():
        match spec:
            case SeparateSpec():
                raise JobError("expected one of several tasks, found all of them; name it")
            case MultiSpec():
                return load_weights(
                    _build_network(spec, root, weights), _without(weights, "balance.")
                )
            case ClustersSpec():
                samples = _stand_in_samples(weights, signature)
                return load_weights(instantiate(spec.model, root, samples), weights)
            case ContrastiveSpec():
                encoder = {
                    name.removeprefix("encoder."): values
                    for name, values in weights.items()
                    if name.startswith("encoder.")
                }
                return load_weights(built("model", model_source(spec.model, root)), encoder)
        assert spec.model is not None  # only policies lack one, and `load_trained` builds those
        module = built("model", model_source(spec.model, root))
        if isinstance(spec, LightningSpec) and find_difference(module.state_dict(), weights):
            set_up_module(module)  # some make their layers only then
        return load_weights(module, weights)


def load_weights(module: nn.Module, weights: Weights) -> nn.Module:
    """The module with these weights, in evaluation mode; CheckpointError if they do not fit."""
    module.load_state_dict(fitting_weights(module, weights))
    return module.eval()


def fitting_weights(module: nn.Module, weights: Weights) -> Weights:
    """The weights under the module's names for them; CheckpointError if they do not fit."""
    own_state = module.state_dict(keep_vars=True)
    fitting = [weights, *(_without_prefix(weights, prefix) for prefix in WRAPPER_PREFIXES)]
    fitting = [_with_shared(each, own_state) for each in fitting]
    found = next((each for each in fitting if not find_difference(own_state, each)), None)
    if found is None:
        raise CheckpointError(
            f"{find_difference(own_state, weights)}: these are the weights of another model than "
            f"{type(module).__name__}; name the one that was trained, as module:callable"
        )
    return found


def _build_network(spec: MultiSpec, root: str, weights: Weights) -> nn.Module:
    """The trunk with the heads that were trained: tasks without data were left out."""
    trunk = built("trunk", model_source(spec.trunk, root))
    heads = {}
    for name, task in spec.tasks.items():
        head = built(f"model of {name}", model_source(task.model, root))
        if all(f"heads.{name}.{key}" in weights for key in head.state_dict()):
            heads[name] = head
    return MultiTaskNet(trunk, heads, {})


def _stand_in_samples(weights: Weights, signature: Signature) -> Tensor:
    """Samples of the right size, from which clusters are made before they get their weights."""
    tables = [values for values in weights.values() if values.dim() == 2]
    shape = signature.inputs[0].shape if signature.inputs else tables[0].shape[1:]
    num_clusters = max((len(values) for values in weights.values() if values.dim()), default=1)
    return torch.randn(num_clusters + 1, *shape)


def _with_shared(weights: Weights, own_state: Weights) -> Weights:
    """Under each of its names, a tensor that layers share: safetensors stores it once."""
    stored = {id(own): weights[name] for name, own in own_state.items() if name in weights}
    shared = {name: stored[id(own)] for name, own in own_state.items() if id(own) in stored}
    return {**shared, **weights}


def _without(weights: Weights, prefix: str) -> dict[str, Tensor]:
    return {name: values for name, values in weights.items() if not name.startswith(prefix)}


def _without_prefix(weights: Weights, prefix: str) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): values for name, values in weights.items()}
