"""Every kind of worker resumes an interrupted transfer of weights, in a few round trips."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from coterie.cluster.offers.models import ModelOffer, ModelProvider
from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.fetch import download, files
from coterie.cluster.transport.fetch.endpoint import FetchError, ProviderUnavailable
from coterie.cluster.transport.fetch.messages import MODEL_LISTING, WEIGHT_BLOCKS
from coterie.cluster.workers.connected import RemoteAgent, Workers
from coterie.cluster.workers.weights import WeightsService
from coterie.cluster.workers.worker import StageContext, StageWorker
from coterie.data.pretrained.model_cache import cached_models
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import CoterieError
from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.choose_runner import Choice
from coterie.llm.models.size import model_size
from coterie.serving.loading.source import Source
from coterie.serving.replicas.keeper import send_weights
from coterie.serving.replicas.replica import Replica
from coterie.serving.stages.generation_weights import GenerationWeights, base_source
from coterie.serving.stages.outline import MappedWeights, Outline
from coterie.serving.stages.service import load_stage, send_layers
from coterie.serving.stages.stage import PredictionStage
from coterie.split.generation.stage import GenerationStage
from coterie.split.training.language_model import SplitLanguageModel
from tests.support.fetch_channel import FetchChannel, use_cache
from tests.support.llm.split_generation import save_run, saved
from tests.support.served_run import NETS, make_run

pytestmark = pytest.mark.slow

BLOCK_BYTES, WINDOW_BYTES = 256, 8192
MAX_COMMANDS = 4
SERVICES = {
    "weights": WeightsService,
    "generate": GenerationStage,
    "predict": PredictionStage,
    "replica": Replica,
}


class Link:
    """The connection of a newly started worker, which breaks after `max_bytes` of weights.

    Its clock counts round trips, so requests that are open together take one.
    """

    def __init__(self, channel, max_bytes=math.inf):
        self.client, self.workers, self.max_bytes = channel.client("ann"), Workers(), max_bytes
        self.round_trips = self.received_bytes = 0
        self.open_requests, self.max_open_bytes = [], 0
        channel.broker.provide(WEIGHT_BLOCKS, self.workers.offered_block)

    def request(self, service, body):
        data, arrival = self.client.request(service, body).result(), self.round_trips + 1
        self.open_requests.append(0 if service == MODEL_LISTING else len(data))
        self.max_open_bytes = max(self.max_open_bytes, sum(self.open_requests))
        self.last_block = body
        with pytest.raises(FetchError, match="does not offer"):
            self.workers.offered_block("bob", body)

        def result():
            if self.received_bytes >= self.max_bytes:
                raise ProviderUnavailable("The link is cut.")
            self.round_trips = max(self.round_trips, arrival)
            self.received_bytes += self.open_requests.pop(0)
            return data

        return SimpleNamespace(result=result)

    def agent(self, source=None):
        job = source.job.model_dump(by_alias=True, mode="json") if source and source.job else {}
        offer = {"run": job, "model": "model", "task": "", "limits": {}}
        context = StageContext(root=Path.cwd(), offer=offer, fetch=self.request)
        self.worker = StageWorker(SERVICES, context)

        async def send(frames):
            self.round_trips += 1
            return await self.worker.respond(frames)

        self.workers.add(RemoteAgent("bob", pytest.fail))
        self.workers.add(agent := RemoteAgent("ann", send, is_local=False))
        return agent


def pretrained(folder, monkeypatch):
    monkeypatch.setattr("coterie.cluster.workers.weights.local_weights", lambda source: None)
    return Source.find(saved(folder / "base"))


def adapter_run(folder, monkeypatch):
    monkeypatch.setattr("coterie.split.generation.stage.choose_shard_runner", unmerged_runner)
    save_run(folder, lora=4)
    return Source.find(folder / "run")


def unmerged_runner(*_):
    return Choice(SimpleNamespace(layout=CacheLayout()), "packed")


def trained_run(folder, monkeypatch):
    monkeypatch.syspath_prepend(folder)
    run, layers = make_run(folder / "runs"), "*(nn.Linear(2, 2, False) for _ in range(20))"
    (folder / "doubling.py").write_text(NETS.replace("nn.Linear(2, 2, False)", layers))
    weights = {f"module.{n}.weight": torch.randn(2, 2).half() for n in range(40)}
    save_file(weights, run / "best.safetensors")
    return Source.find(run)


def check_cached_tensors(source):
    cache = ModelSource.named(source.path).cache
    for name, tensor in load_file(source.path / "model.safetensors").items():
        assert cache.path(name).read_bytes() == tensor.view(torch.uint8).numpy().tobytes()


def check_loaded(source, loaded):
    stored = load_file(source.path / "best.safetensors")
    expected = {name.removeprefix("module."): each.float() for name, each in stored.items()}
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    assert not cached_models()


async def training_agent(source, link):
    folder, name = ModelReceiver(link).find("base", None, True), "model.safetensors"
    assert (folder / name).read_bytes() == (source.path / name).read_bytes()


async def training_stage(source, link):
    task = SimpleNamespace(source=base_source(source), _start=None)
    await SplitLanguageModel.provide(task, link.agent(), model_size(task.source, None).whole)
    check_cached_tensors(source)


async def generation_stage(source, link):
    weights = GenerationWeights.open(source, base_source(source), "best")
    agent, stage = link.agent(source), SimpleNamespace(shard=weights.size.whole, bits=32)
    await weights.provide(agent, stage)
    await weights.load(agent, stage)
    if weights.adapter is None:
        check_cached_tensors(source)
    else:
        check_loaded(source, link.worker.services["generate"].shard.trained_parameters())


async def prediction_stage(source, link):
    outline, agent = Outline.open(source), link.agent(source)
    weights = MappedWeights.open(source, "best", outline.model.module)
    layers = list(outline.weight_names)
    # A machine that returns is measured again, so its share of the layers may change.
    await send_layers(outline, weights, agent, layers if math.isinf(link.max_bytes) else layers[1:])
    await load_stage(agent, outline, [], 0)
    check_loaded(source, link.worker.services["predict"].module.state_dict())


async def replica(source, link):
    await send_weights(source, "best", link.agent(source))
    (app := link.worker.services["replica"]._app).close()
    check_loaded(source, app.model.module.state_dict())


@pytest.mark.parametrize(
    ("receive", "save"),
    [
        (training_agent, pretrained),
        (training_stage, pretrained),
        (generation_stage, pretrained),
        (generation_stage, adapter_run),
        (prediction_stage, trained_run),
        (replica, trained_run),
    ],
)
def test_a_transfer_that_is_cut_halfway_resumes(receive, save, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for module in (files, download):
        monkeypatch.setattr(module, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(download, "MAX_OPEN_BYTES", WINDOW_BYTES)
    transfer = partial(receive, save(tmp_path, monkeypatch))
    with FetchChannel() as channel:
        ModelProvider(channel.broker, ModelOffer(tmp_path, names=["base"]))
        use_cache(tmp_path / "first", monkeypatch)
        asyncio.run(transfer(whole := Link(channel)))
        use_cache(tmp_path / "second", monkeypatch)
        with pytest.raises(CoterieError, match="The link is cut"):
            asyncio.run(transfer(cut := Link(channel, whole.received_bytes / 2)))
        assert [model.is_incomplete for model in cached_models()] == [True]
        asyncio.run(transfer(resumed := Link(channel)))
        with pytest.raises(FetchError, match="does not offer"):
            resumed.request(WEIGHT_BLOCKS, resumed.last_block)
    resent_bytes = cut.received_bytes + resumed.received_bytes - whole.received_bytes
    assert resent_bytes == 0
    assert whole.round_trips <= MAX_COMMANDS + math.ceil(whole.received_bytes / WINDOW_BYTES)
    assert whole.max_open_bytes < WINDOW_BYTES + BLOCK_BYTES
    assert capsys.readouterr().err.count("received the weights of") == 2
