"""The model of a finished run is built from its section, and takes the trained weights."""

import pkgutil

import pytest
import torch
from torch import nn

from coterie.config.task_specs import ClustersSpec, ContrastiveSpec, LightningSpec, MultiSpec
from coterie.runs.signature import Signature
from coterie.tasks.building.kinds import build_task
from tests.support.lightning_modules import PAIRS, Net


class LateNet(Net):
    def configure_model(self):
        self.head = nn.Linear(2, 2)


def pairs():
    return PAIRS


def layer():
    return nn.Linear(2, 2)


DATA = {"train": f"{__name__}:pairs", "test": f"{__name__}:pairs"}
LAYER = f"{__name__}:layer"
KMEANS = {"call": "coterie.tasks.unsupervised.clusters:KMeans", "with": {"num": 3}}


@pytest.mark.parametrize(
    ("spec", "prefix"),
    [
        (ClustersSpec(model=KMEANS, **DATA), ""),
        (ContrastiveSpec(model=LAYER, **DATA), "encoder."),
        (LightningSpec(model=f"{__name__}:LateNet", **DATA), ""),
        (MultiSpec(trunk=LAYER, tasks={"a": {"model": LAYER}}, **DATA), ""),
    ],
    ids=["clusters", "contrastive", "lightning", "multi"],
)
def test_the_model_takes_its_trained_weights(spec, prefix, tmp_path):
    trained = build_task("x", spec, str(tmp_path)).build().state_dict()
    build = pkgutil.resolve_name(spec.model_builder)
    model, weights = build(spec, str(tmp_path), trained, Signature())
    model.load_state_dict(weights)
    assert weights
    for name, values in model.state_dict().items():
        assert torch.equal(values, trained[prefix + name])
