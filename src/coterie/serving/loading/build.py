"""Builds the model that a job describes, and loads weights into it.

A training run uses this for its last check, so it imports no kind of task.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from coterie.config.fields import CallableRef
from coterie.config.named_code import THIS_PROCESS
from coterie.config.task_specs import AnySpec
from coterie.errors import CheckpointError
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_internals import COMPILED_PREFIX
from coterie.runs.signature import Signature
from coterie.serving.loading.source import Source
from coterie.tasks.base import Weights
from coterie.tasks.building.dataset_task import model_source
from coterie.training.random_state import initial_seed
from coterie.training.serialization import find_difference

# Added by DataParallel, compile and trainers.
WRAPPER_PREFIXES = ("module.", COMPILED_PREFIX, "model.")


@contextmanager
def seeded_as_trained(source: Source, spec: AnySpec | None = None) -> Iterator[None]:
    """Use the run's seed in this block, so that a model gets the same unsaved random values."""
    with fork_random_state():
        for each in (spec, *getattr(spec, "tasks", {}).values()):
            if isinstance(ref := getattr(each, "trunk", getattr(each, "model", None)), CallableRef):
                model_source(ref, source.root)  # An import may draw numbers or set a seed.
        with initial_seed(source.job.seed if source.job else 0, cpu_only=True):
            yield


def is_anonymous(spec: AnySpec) -> bool:
    """Check whether only the process that trained the model could build it."""
    model = getattr(spec, "model", None) or getattr(spec, "trunk", None)
    return isinstance(model, CallableRef) and model.call.startswith(f"{THIS_PROCESS}:")


def build_from_job(source: Source, weights: Weights, signature: Signature) -> nn.Module:
    """Build the model that a job describes, and load the trained weights into it."""
    spec = source.spec
    assert spec is not None
    assert spec.model_builder is not None
    build = pkgutil.resolve_name(spec.model_builder)
    with seeded_as_trained(source, spec):
        return load_weights(*build(spec, source.root, weights, signature))


def load_weights(module: nn.Module, weights: Weights) -> nn.Module:
    """Load weights into a module, and return it in evaluation mode."""
    module.load_state_dict(fitting_weights(module, weights))
    return module.eval()


def fitting_weights(module: nn.Module, weights: Weights) -> Weights:
    """Rename weights to the module's own keys, or raise `CheckpointError` on a mismatch."""
    own_state = module.state_dict(keep_vars=True)
    fitting = (
        _with_shared({name.removeprefix(prefix): v for name, v in weights.items()}, own_state)
        for prefix in ("", *WRAPPER_PREFIXES)
    )
    found = next((each for each in fitting if not find_difference(own_state, each)), None)
    if found is None:
        raise CheckpointError(
            f"The weights do not fit {type(module).__name__}: "
            f"{find_difference(own_state, weights).rstrip('.')}. Name the model that was trained, "
            "as module:callable."
        )
    return found


def _with_shared(weights: Weights, own_state: Weights) -> Weights:
    """Add the other names of tied weights, which safetensors stores only once."""
    stored = {id(own): weights[name] for name, own in own_state.items() if name in weights}
    shared = {name: stored[id(own)] for name, own in own_state.items() if id(own) in stored}
    return {**shared, **weights}
