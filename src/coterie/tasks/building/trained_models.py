"""Builds the trained models of the tasks whose `model` cannot simply be called and loaded.

These functions call what a section names, so they must stay out of the modules that jobs may call.
"""

from __future__ import annotations

import torch
from torch import nn

from coterie.config.task_specs import ClustersSpec, ContrastiveSpec, LightningSpec
from coterie.runs.signature import Signature
from coterie.tasks.base import Weights
from coterie.tasks.building.dataset_task import model_source
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.samples import built
from coterie.tasks.lightning.task import set_up_module


def contrastive_encoder(
    spec: ContrastiveSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the encoder of a finished run, and leave out the weights of its projection head."""
    encoder = {
        name.removeprefix("encoder."): values
        for name, values in weights.items()
        if name.startswith("encoder.")
    }
    return built("model", model_source(spec.model, root)), encoder


def clustering_model(
    spec: ClustersSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the model of a finished run. Random samples stand in for those that initialised it."""
    tables = [values for values in weights.values() if values.dim() == 2]
    shape = signature.inputs[0].shape if signature.inputs else tables[0].shape[1:]
    num_clusters = max((len(values) for values in weights.values() if values.dim()), default=1)
    return instantiate(spec.model, root, torch.randn(num_clusters + 1, *shape)), weights


def lightning_module(
    spec: LightningSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the module of a finished run."""
    module = built("model", model_source(spec.model, root))
    own_shapes = {name: value.shape for name, value in module.state_dict().items()}
    if own_shapes != {name: value.shape for name, value in weights.items()}:
        set_up_module(module)  # Some modules create their layers only in `setup`.
    return module, weights
