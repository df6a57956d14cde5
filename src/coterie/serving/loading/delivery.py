"""Checks at the end of a run that the model which commands build equals the trained one.

The weights are the same by construction, so a difference lies in how the model is built, or in
state that no checkpoint holds. The verdict stays in the run folder, and makes the run fail.

Shape suffixes: T is the number of tokens, and V the size of the vocabulary.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.config.hub_specs import HubSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.debug_log import log_fallback
from coterie.errors import CheckpointError
from coterie.machine.compute.torch_device import fork_random_state, free_bytes, is_machine_error
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.runs.folder.delivery import record_verdict
from coterie.runs.signature import Signature
from coterie.serving.inputs.made_up_inputs import make_up_inputs
from coterie.serving.inputs.preprocessing import arrange_inputs
from coterie.serving.loading.build import (
    build_from_job,
    is_anonymous,
    load_weights,
    seeded_as_trained,
)
from coterie.serving.loading.source import Source
from coterie.serving.models.torch_model import call_module, name_outputs
from coterie.tasks.datasets.data_signature import datasets_of, name_inputs
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.datasets.samples import MapStyle, gather
from coterie.tasks.type_checks import is_multi_task, is_reinforcement
from coterie.types import Batch

NUM_SAMPLES = 4
NUM_TOKENS = 64  # of each sample of a language model
# These are relative to the largest output, and leave room for 16-bit and quantised kernels.
TOLERANCE = 1e-2
LOSS_TOLERANCE = 3e-2
LOADING_COPIES = 2  # of the weights, while a model is built


@dataclass(frozen=True)
class Probe:
    """A small computation on held-out samples, which shows whether two models are the same."""

    outputs_of: Callable[[nn.Module], Sequence[Tensor]]
    is_loss: bool = False

    @classmethod
    def of_inputs(cls, inputs: dict[str, Tensor]) -> Probe:
        """Compare the outputs for some inputs."""

        def outputs_of(module: nn.Module) -> list[Tensor]:
            batch = arrange_inputs({name: tensor.clone() for name, tensor in inputs.items()})
            returned = call_module(module, batch, device_of(module))
            return [*name_outputs(returned, only_tensors=True).values()]

        return cls(outputs_of)

    @classmethod
    def of_texts(cls, texts: Sequence[Tensor], temperature: float = 1.0) -> Probe:
        """Compare the mean loss of all tokens. Rounding can change that of a single one by much."""

        def outputs_of(module: nn.Module) -> list[Tensor]:
            losses = []
            for tokens_T in (each.to(device_of(module)) for each in texts):
                logits_TV = module(input_ids=tokens_T[None], use_cache=False).logits[0].float()
                logits_TV = logits_TV[:-1] / temperature
                losses.append(F.cross_entropy(logits_TV, tokens_T[1:], reduction="none"))
            return [torch.cat(losses).mean()]

        return cls(outputs_of, is_loss=True)

    def are_close(self, expected: Sequence[Tensor], found: Sequence[Tensor]) -> bool:
        """Return whether two results differ only by rounding."""
        if [each.shape for each in expected] != [each.shape for each in found]:
            return False
        for pair in zip(expected, found, strict=True):
            wanted, given = (each.cpu().double() for each in pair)
            scale = float(wanted.nan_to_num(0, 0, 0).abs().max())
            margin = LOSS_TOLERANCE * max(scale, 1) if self.is_loss else TOLERANCE * scale
            if not torch.allclose(given, wanted, rtol=0, atol=margin, equal_nan=True):
                return False
        return True


@contextmanager
def checking() -> Iterator[None]:
    """Keep a check that cannot be made from ending a run that is complete."""
    try:
        with fork_random_state(), torch.no_grad():
            yield
    except Exception:
        log_fallback("The delivered model cannot be compared with the trained one.")


@contextmanager
def _without_importing_main() -> Iterator[None]:
    """Find a model of the running script in `__main__`, because an import would run it again."""
    name = inspect.getmodulename(sys.argv[0])
    if name is None or name in sys.modules:
        yield
        return
    sys.modules[name] = sys.modules["__main__"]
    try:
        yield
    finally:
        del sys.modules[name]


def check_delivery(run: Path, task: Any, trained: nn.Module, learner: str = "") -> None:
    """Compare a model in this process with the one that its run delivers."""
    with checking(), _without_importing_main(), eval_mode(trained):
        source = Source.find(f"{run}/{learner}" if learner else run)
        weights = trained.state_dict()
        if getattr(task, "kind", "") == "contrastive":  # Its projection head is not delivered.
            trained = trained.get_submodule("encoder")
        if (build := _builder(source, task, weights, trained)) and _has_room(source, trained):
            probe = _probe(source, task, trained)
            expected = probe.outputs_of(trained)
            compare(source, probe, expected, build)


def compare(
    source: Source, probe: Probe, expected: Sequence[Tensor], build: Callable[[], nn.Module]
) -> None:
    """Build the delivered model, and mark its run unless it gives the expected outputs."""
    record_verdict(source.path, source.learner, _differs(probe, expected, build))


def _differs(probe: Probe, expected: Sequence[Tensor], build: Callable[[], nn.Module]) -> bool:
    try:
        with fork_random_state():
            delivered = build()
    except CheckpointError:  # The weights do not fit.
        return True
    try:
        found = probe.outputs_of(delivered)
    except Exception as error:
        if is_machine_error(error):  # A full or broken device says nothing about the model.
            raise
        return True  # The trained model has accepted the same inputs.
    if probe.are_close(expected, found):
        return False
    # A random model also differs from itself.
    return probe.are_close(found, probe.outputs_of(delivered))


def _builder(
    source: Source, task: Any, weights: dict[str, Tensor], trained: nn.Module
) -> Callable[[], nn.Module] | None:
    """Return what builds the model as `load_trained` does, but imports only this kind of task."""
    spec = source.spec
    device = device_of(trained)
    if isinstance(spec, LanguageModelSpec):
        from coterie.serving.loading.language_run import build_language_model

        return lambda: build_language_model(source, weights, str(device)).to(device)
    if is_reinforcement(task):  # A new task would start another simulator.
        return partial(_build_policy, source, task, weights, device)
    if spec is None or spec.model_builder is None or is_anonymous(spec):
        return None
    return lambda: build_from_job(source, weights, source.signature() or Signature()).to(device)


def _build_policy(
    source: Source, task: Any, weights: dict[str, Tensor], device: torch.device
) -> nn.Module:
    with seeded_as_trained(source):
        return load_weights(task.build(), weights).to(device)


def _has_room(source: Source, trained: nn.Module) -> bool:
    """Return whether each agent of this machine can hold a second copy of the model."""
    assert source.job is not None
    device = device_of(trained)
    num_bytes = sum(each.nbytes for each in chain(trained.parameters(), trained.buffers()))
    if device.type == "cpu":  # A quantised base is loaded in float32 there.
        num_bytes *= 32 // (getattr(source.spec, "bits", None) or 32)
    num_agents = source.job.agents.local if isinstance(source.job.agents.local, int) else 1
    room_bytes = min(free_bytes(str(device)), free_bytes("cpu"))
    return LOADING_COPIES * num_bytes * max(1, num_agents) <= room_bytes


def _probe(source: Source, task: Any, trained: nn.Module) -> Probe:
    if isinstance(source.spec, LanguageModelSpec):
        samples = task.test_samples
        texts = short_texts([samples[n] for n in _first(samples)])
        return Probe.of_texts(texts or [torch.arange(NUM_TOKENS)])  # An owner may have no data.
    if isinstance(source.spec, HubSpec):  # Only its loss passes samples through its processor.
        batch = Batch(gather(task.test, _first(task.test), task.collate), len(_first(task.test)))
        return Probe(lambda module: [task.loss(module, batch)], is_loss=True)
    if (data := held_out_batch(task)) is not None:
        return Probe.of_inputs(name_inputs(data))
    signature = source.signature() or Signature()
    return Probe.of_inputs(dict(make_up_inputs(trained, signature, NUM_SAMPLES)))


def short_texts(examples: Sequence[Any]) -> list[Tensor]:
    """Return the first tokens of some examples of a language model."""
    return [torch.tensor(each["input_ids"][:NUM_TOKENS].tolist()) for each in examples]


def held_out_batch(task: Any) -> Any:
    """Return a batch of the first held-out samples, or None for a stream or an environment."""
    task = next(iter(task.tasks.values())) if is_multi_task(task) else task
    dataset = next((each for each in datasets_of(task, "test") if isinstance(each, MapStyle)), None)
    if dataset is None or isinstance(dataset, Streamed):
        return None
    collate = getattr(task, "collate", None) or default_collate
    return gather(dataset, _first(dataset), collate)


def _first(dataset: MapStyle) -> range:
    return range(min(NUM_SAMPLES, len(dataset)))
