"""Describes a model and its cut points without loading it, and finds its weights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from coterie.cluster.transport.fetch.files import block_hash
from coterie.cluster.workers.transfer import Files
from coterie.config.images_spec import ImagesSpec
from coterie.config.support import unsupported
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import SeparateTask, TaskSpec
from coterie.errors import JobError
from coterie.rounds.agents.profiling.layer_costs import layer_names
from coterie.runs.checkpoints.safetensors_header import Header, TensorEntry
from coterie.runs.signature import Signature
from coterie.serving.inputs.float_inputs import convert_rejected_floats
from coterie.serving.inputs.made_up_inputs import make_up_inputs
from coterie.serving.inputs.preprocessing import require_preprocessing
from coterie.serving.loading.build import fitting_weights, seeded_as_trained
from coterie.serving.loading.load import (
    TrainedModel,
    built_by_user,
    read_stored,
)
from coterie.serving.loading.open import describe_model
from coterie.serving.loading.source import Source
from coterie.serving.models.torch_model import TorchModel, name_outputs
from coterie.tasks.building.dataset_task import model_source
from coterie.tasks.building.table_task import build_model
from coterie.tasks.datasets.data_signature import INPUT
from coterie.tasks.datasets.samples import built
from coterie.tasks.image_models import build_image_model
from coterie.training.pipeline_stages import split_model
from coterie.world import Layer

NO_MEMORY, IN_MEMORY = "meta", "cpu"  # devices of torch


@dataclass(frozen=True)
class MappedWeights:
    """Maps a model's weights to byte ranges, which stay readable after a run deletes their file."""

    version: str
    tensors: Mapping[str, TensorEntry]

    @classmethod
    def open(cls, source: Source, step: str, module: nn.Module) -> MappedWeights:
        """Map a source's weights, or raise `CheckpointError` if they do not fit `module`."""
        stored, entries = read_stored(source, step, lambda path: Header.open([path]).tensors)
        shapes = {name: torch.empty(each.shape, device=NO_MEMORY) for name, each in entries.items()}
        by_id = {id(shapes[name]): each for name, each in entries.items()}
        fitting = fitting_weights(module, shapes)
        return cls(stored.version, {name: by_id[id(each)] for name, each in fitting.items()})

    def files(self, names: Iterable[str]) -> Files:
        """Compose a file for each tensor, so that a transfer can resume under another plan."""
        headers = {block_hash(n.encode())[:32]: Header({n: self.tensors[n]}, {}) for n in names}
        return {f"{stem}.safetensors": header.ranges() for stem, header in headers.items()}


@dataclass(frozen=True)
class Outline:
    """A model on the meta device, and its layers, which have not been timed yet."""

    model: TorchModel
    chain: tuple[Layer, ...]
    weight_names: Mapping[str, tuple[str, ...]]  # by layer
    in_bytes: int  # the input size of one sample

    @classmethod
    def open(cls, source: Source, model: str = "", use: Mapping[str, Any] | None = None) -> Outline:
        """Outline a source's model, or raise `JobError` if it cannot be served in stages."""
        if source.is_forecast:
            raise JobError("A forecast cannot be split. Serve it without --stages and --memory.")
        if "recommend" in (use or {}):
            raise JobError("A recommender cannot be split. Serve it without --stages and --memory.")
        if not model:
            source.check_delivered()
        module = build_untrained(source, model, NO_MEMORY)
        opened = describe_model(
            TrainedModel(module, "", source, source.signature() or Signature()), use
        )
        if not isinstance(opened, TorchModel) or [i.name for i in opened.signature.inputs] != [
            INPUT
        ]:
            raise JobError(unsupported("serve-split/inputs", type(module).__name__))
        require_preprocessing(opened)
        names = _layers(module, opened.signature)
        stored = module.state_dict()
        passes = list(pass_sample(module, opened.signature, names[1:]))
        chain = []
        weight_names = {}
        for name, (layer, _, outputs) in zip(names, passes, strict=True):
            weight_names[name] = tuple(key for key in layer.state_dict() if key in stored)
            sent_bytes = sum(each.nbytes for each in name_outputs(outputs).values())
            chain.append(Layer(name, 0.0, held_bytes(layer), 0.0, sent_bytes))
        return cls(opened, tuple(chain), weight_names, passes[0][1][0].nbytes)

    def check_stages(self, num: int) -> None:
        """Raise `JobError` if the model has fewer than `num` layers."""
        if len(self.chain) < num:
            raise JobError(
                f"The model cannot be split into {num} stages, because it has only "
                f"{len(self.chain)} layers that torch can trace and that share no weights. Choose "
                "fewer --stages."
            )


def build_untrained(source: Source, model: str, device: str) -> nn.Module:
    """Build a run's model without its weights. `model` overrides the job's model."""
    with torch.device(device), seeded_as_trained(source, None if model else source.spec):
        if model:
            return built_by_user(model, source).eval()
        if isinstance(source.spec, ImagesSpec):
            return build_image_model(source.spec, source.root, is_pretrained=False).eval()
        if isinstance(source.spec, TableSpec):
            return build_model(source.spec, source.root, is_pretrained=False).eval()
        if isinstance(source.spec, TaskSpec | SeparateTask):
            return built("model", model_source(source.spec.model, source.root)).eval()
    raise JobError(
        f"{source.path} cannot be split, because it is neither a run with one task nor weights "
        "with --model. Serve it without --stages."
    )


def cut_model(module: nn.Module, signature: Signature, cuts: Sequence[str]) -> list[nn.Module]:
    """Split a model before each module in `cuts`, or raise `JobError` if that is impossible."""
    example = _example(module, signature, 2)
    # Only trainable modules count as layers, so frozen ones are unfrozen first.
    return [stage.module for stage in split_model(_unfrozen(module), cuts, example)]


def pass_sample(
    module: nn.Module, signature: Signature, cuts: Sequence[str]
) -> Iterator[tuple[nn.Module, Sequence[Tensor], Any]]:
    """Yield each stage of a meta-device model, with its inputs and outputs for one sample."""
    inputs = (_example(module, signature, 1).to(NO_MEMORY),)
    for stage in cut_model(module, signature, cuts):
        with torch.no_grad():
            outputs = stage(*inputs)
        yield stage, inputs, outputs
        inputs = outputs


def _example(module: nn.Module, signature: Signature, num_samples: int) -> Tensor:
    """Return a synthetic input in the type that the model's first layer receives."""
    convert_rejected_floats(module, signature, has_transform=False)
    received: list[Tensor] = []
    with module.register_forward_pre_hook(lambda _, inputs: received.extend(inputs)):
        example = make_up_inputs(module, signature, num_samples)[INPUT]
    return example.to(received[-1].dtype) if received else example


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return all tensors of a module, including those that are plain attributes."""
    others = {
        f"{prefix}.{name}".lstrip("."): value
        for prefix, part in module.named_modules()
        for name, value in vars(part).items()
        if isinstance(value, Tensor)
    }
    return {**dict(module.named_parameters()), **dict(module.named_buffers()), **others}


def held_bytes(module: nn.Module) -> int:
    """Return the memory that a module takes once it is loaded.

    >>> held_bytes(nn.Linear(4, 2, device=NO_MEMORY))
    40
    """
    return sum(each.nbytes for each in named_tensors(module).values())


def _layers(module: nn.Module, signature: Signature) -> list[str]:
    """Return the first layer's name, and the names of the layers before which a cut is possible."""
    first, *others = layer_names(_unfrozen(module)) or (type(module).__name__,)
    with suppress(JobError):
        cut_model(module, signature, others)
        return [first, *others]
    cuts: list[str] = []
    for name in others:
        with suppress(JobError):
            cut_model(module, signature, [*cuts, name])
            cuts.append(name)
    return [first, *cuts]


def _unfrozen(module: nn.Module) -> nn.Module:
    for parameter in module.parameters():
        parameter.requires_grad_(parameter.is_floating_point())
    return module
