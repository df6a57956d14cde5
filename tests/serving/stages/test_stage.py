"""A model in stages answers as it does whole, and each stage holds its own weights only."""

from __future__ import annotations

import asyncio
from functools import partial
from importlib import import_module

import numpy as np
import pytest
import torch
import yaml
from safetensors.torch import save_file

from coterie.cluster.workers.connected import in_process_agent
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.serving.stages.outline import MappedWeights, Outline, build_untrained
from coterie.serving.stages.pipeline import StagedModel, Stages
from coterie.serving.stages.service import load_stage, send_layers
from coterie.serving.stages.stage import PredictionStage, write_order

pytestmark = pytest.mark.slow

NETS = """
import torch
from torch import nn


def chain():
    layers = [nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)]
    return nn.Sequential(*layers)


def narrow():
    return chain().bfloat16()


def wide():
    layers = [nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 1, 1, bias=False), nn.Flatten(), *chain()]
    return nn.Sequential(*layers).double()


def shifted_half():
    return Shifted().half()


class Shifted(nn.Module):
    '''Has a tensor that is neither a parameter nor among the weights.'''

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(6, 8), Scaled()

    def forward(self, x):
        return self.last(self.first(x).relu())


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.scale = nn.Linear(8, 3), torch.full((3,), 2.0)

    def forward(self, x):
        return self.layer(x) * self.scale
"""


@pytest.fixture
def saved_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def save(name):
        module = f"nets_of_{name}"  # each test its own: an imported module stays
        (tmp_path / f"{module}.py").write_text(NETS)
        run = tmp_path / "runs" / name
        run.mkdir(parents=True)
        task = {"model": f"{module}:{name}", "train": f"{module}:x", "test": f"{module}:x"}
        job = {"name": name, "task": task, "optimizer": "torch.optim:SGD", "batch": 1}
        (run / "job.yaml").write_text(
            yaml.safe_dump({**job, "until": {"steps": 1}, "root": "../.."})
        )
        signature = '{"inputs": [{"name": "input", "datatype": "FP32", "shape": [6]}]'
        (run / "events.jsonl").write_text(
            f'{signature}, "seq": 0, "time_s": 0, "kind": "signature"}}\n'
        )
        torch.manual_seed(0)
        save_file(getattr(import_module(module), name)().state_dict(), run / "best.safetensors")
        return Source.find(name, tmp_path / "runs")

    return save


async def answer_in_stages(source, outline, workers, inputs):
    weights = MappedWeights.open(source, "best", outline.model.module)
    names = [layer.name for layer in outline.chain]

    def create(context):
        workers.append(PredictionStage(context, partial(build_untrained, source, "")))
        return workers[-1]

    stages = [in_process_agent(name, {"predict": create}) for name in "ab"]
    for index, (stage, layers) in enumerate(zip(stages, [names[:1], names[1:]], strict=True)):
        order = write_order(outline.model.signature, names[1:])
        layers_s = (await stage.call("predict.measure", order)).values["layers_s"]
        assert [seconds > 0 for seconds in layers_s] == [True] * len(names)
        await send_layers(outline, weights, stage, layers)
        await load_stage(stage, outline, names[1:2], index)
    model = StagedModel(outline.model, Stages(stages, None), asyncio.get_running_loop())
    return await asyncio.to_thread(model.predict, inputs)


@pytest.mark.parametrize("name", ["chain", "Shifted", "narrow", "wide", "shifted_half"])
def test_stages_answer_as_the_whole_model(saved_run, name, monkeypatch):
    monkeypatch.setattr("coterie.serving.stages.stage.MEASURE_S", 0.0)
    source = saved_run(name)
    outline = Outline.open(source)
    assert all(parameter.is_meta for parameter in outline.model.module.parameters())
    assert len(outline.model.module._forward_pre_hooks) <= 1
    workers = []
    inputs = {"input": np.random.default_rng(0).random((5, 6), np.float32)}
    answered = asyncio.run(answer_in_stages(source, outline, workers, inputs))
    sizes = [sum(p.numel() for p in worker.module.parameters()) for worker in workers]
    whole = open_model(source.path, device="cpu")
    assert sum(sizes) == sum(p.numel() for p in whole.module.parameters())
    assert min(sizes) > 0
    assert outline.model.outputs == whole.outputs
    np.testing.assert_allclose(answered["output"], whole.predict(inputs)["output"], rtol=1e-5)
