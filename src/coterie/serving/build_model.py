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
# Added by DataParallel, compile and trainers.
WRAPPER_PREFIXES = ("module.", COMPILED_PREFIX, "model.")


def read_weights(path: Any) -> dict[str, Tensor]:
    """Read a safetensors file, or raise `CheckpointError` if it is invalid."""
    try:
        with safe_open(path, framework="pt") as file:
            return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except FileNotFoundError:
        raise
    except (SafetensorError, OSError) as error:
        raise CheckpointError(
            f"{path} is not a valid safetensors file ({error}). Save the weights with "
            "safetensors.torch.save_file(model.state_dict(), path)."
        ) from error


def build_from_job(spec: AnySpec, root: str, weights: Weights, signature: Signature) -> nn.Module:
    """Build the model that a job describes, and load the trained weights into it."""
    with fork_random_state():
        match spec:
            case SeparateSpec():
                raise JobError("This run has several separate tasks. Name one of them as RUN/TASK.")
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
            set_up_module(module)  # Some modules create their layers only in `setup`.
        return load_weights(module, weights)


def load_weights(module: nn.Module, weights: Weights) -> nn.Module:
    """Load weights into a module, and return it in evaluation mode."""
    module.load_state_dict(fitting_weights(module, weights))
    return module.eval()


def fitting_weights(module: nn.Module, weights: Weights) -> Weights:
    """Rename weights to the module's own keys, or raise `CheckpointError` on a mismatch."""
    own_state = module.state_dict(keep_vars=True)
    fitting = [weights, *(_without_prefix(weights, prefix) for prefix in WRAPPER_PREFIXES)]
    fitting = [_with_shared(each, own_state) for each in fitting]
    found = next((each for each in fitting if not find_difference(own_state, each)), None)
    if found is None:
        raise CheckpointError(
            f"The weights do not fit {type(module).__name__}: "
            f"{find_difference(own_state, weights).rstrip('.')}. Name the model that was trained, "
            "as module:callable."
        )
    return found


def _build_network(spec: MultiSpec, root: str, weights: Weights) -> nn.Module:
    """Build the trunk and the trained heads. Tasks without data have no trained head."""
    trunk = built("trunk", model_source(spec.trunk, root))
    heads = {}
    for name, task in spec.tasks.items():
        head = built(f"model of {name}", model_source(task.model, root))
        if all(f"heads.{name}.{key}" in weights for key in head.state_dict()):
            heads[name] = head
    return MultiTaskNet(trunk, heads, {})


def _stand_in_samples(weights: Weights, signature: Signature) -> Tensor:
    """Return random samples from which a clustering model can be built for loading."""
    tables = [values for values in weights.values() if values.dim() == 2]
    shape = signature.inputs[0].shape if signature.inputs else tables[0].shape[1:]
    num_clusters = max((len(values) for values in weights.values() if values.dim()), default=1)
    return torch.randn(num_clusters + 1, *shape)


def _with_shared(weights: Weights, own_state: Weights) -> Weights:
    """Add the other names of tied weights, which safetensors stores only once."""
    stored = {id(own): weights[name] for name, own in own_state.items() if name in weights}
    shared = {name: stored[id(own)] for name, own in own_state.items() if id(own) in stored}
    return {**shared, **weights}


def _without(weights: Weights, prefix: str) -> dict[str, Tensor]:
    return {name: values for name, values in weights.items() if not name.startswith(prefix)}


def _without_prefix(weights: Weights, prefix: str) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): values for name, values in weights.items()}
