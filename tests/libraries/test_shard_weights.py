"""An agent fetches only the weights that it lacks, from the Hub or from the coordinator."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from coterie.cluster.workers import weights as service
from coterie.cluster.workers.connected import in_process_agent
from coterie.data.pretrained import weights_cache
from coterie.data.pretrained.model_cache import cached_models
from coterie.data.pretrained.received_models import models_from
from coterie.data.pretrained.weights import ModelSource, cached_tensors, fetch_weights, open_weights
from coterie.data.pretrained.weights_cache import CachedTensor, group_neighbours
from coterie.data.pretrained.weights_files import TensorInfo
from coterie.data.pretrained.weights_hub import HubFile
from coterie.errors import CheckpointError, JobError
from tests.support.llm.hub_weights import COMMIT, constants
from tests.support.llm.hub_weights import hub as hub
from tests.support.llm.language_task import tiny

NAMES = [f"model.layers.{number}.mlp.up_proj.weight" for number in range(2)]
TENSOR_BYTES = 16 * 16 * 4


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    model = tiny("llama")
    model.save_pretrained("base", max_shard_size="8KB")
    return model


def provide(source: ModelSource, names: list[str]) -> int:
    """Provide weights to a newly started agent."""

    async def run() -> int:
        agent = in_process_agent("a", {"weights": service.WeightsService})
        return await service.provide_weights(agent, source, names)

    return asyncio.run(run())


def cached(source: ModelSource, name: str) -> torch.Tensor:
    data = bytearray(cached_tensors(source)[name].path.read_bytes())
    return torch.frombuffer(data, dtype=torch.float32).view(16, 16)


@pytest.mark.parametrize("file_size", ["8KB", "1GB"])
def test_only_the_tensors_that_are_read_are_downloaded(hub, model, file_size, monkeypatch):
    shutil.rmtree("base")
    model.save_pretrained("base", max_shard_size=file_size)
    source = ModelSource.named("org/base")
    weights, hub.sent_bytes = open_weights(source), 0
    assert (source.revision, weights.index.keys()) == (COMMIT, model.state_dict().keys())
    expected = model.get_parameter(NAMES[0])
    assert torch.equal(weights.read(NAMES[0], slice(2, 5)), expected[2:5])
    assert hub.sent_bytes == TENSOR_BYTES
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert torch.equal(open_weights(source).read(NAMES[0]), expected)
    with pytest.raises(JobError, match="could not be downloaded"):
        open_weights(source).read(NAMES[1])


def test_a_mirror_without_ranges_sends_whole_files(hub, model):
    hub.has_ranges = False
    weights = open_weights(ModelSource.named("org/base"))
    assert torch.equal(weights.read(NAMES[1]), model.get_parameter(NAMES[1]))


@pytest.mark.parametrize(
    "faults",
    [[], [None, "cut"], [None, *[503] * 15], [503]],
    ids=["direct", "resumed", "given up", "relayed"],
)
def test_an_agent_gets_its_weights_despite_broken_downloads(hub, model, faults):
    open_weights(source := ModelSource.named("org/base"))
    hub.faults[".safetensors"] = faults
    assert provide(source, NAMES) == 2 * TENSOR_BYTES
    assert all(torch.equal(cached(source, name), model.get_parameter(name)) for name in NAMES)


@pytest.mark.parametrize("can_agent_download", [True, False])
def test_the_experts_of_a_shard_share_requests(hub, monkeypatch, can_agent_download):
    experts = {
        f"model.layers.{layer}.experts.{expert}.{part}": torch.randn(16, 16).to(dtype)
        for layer in range(12)
        for expert in range(4)
        for part, dtype in {"weight": torch.bfloat16, "scale": torch.float32}.items()
    }
    shutil.rmtree("base")
    Path("base").mkdir()
    save_file(experts, "base/model.safetensors")
    monkeypatch.setattr(weights_cache, "MAX_GAP_BYTES", 1000)
    monkeypatch.setattr(HubFile, "is_reachable", lambda file: can_agent_download)
    weights = open_weights(source := ModelSource("org/base", COMMIT))
    hub.requests.clear()
    hub.sent_bytes = 0
    names = [name for name in experts if int(name.split(".")[2]) < 6]
    assert provide(source, names) == hub.sent_bytes
    assert all(torch.equal(weights.read(name), experts[name]) for name in names)
    # Each type has its own part of the file, in which layers 10 and 11 lie between 1 and 2.
    assert len(hub.requests) == 4


def test_small_gaps_are_skipped_within_a_request(hub, model):
    shutil.rmtree("base")
    model.save_pretrained("base")
    weights = open_weights(ModelSource.named("org/base"))
    hub.requests.clear()
    fetch_weights(weights, NAMES)
    assert all(torch.equal(weights.read(name), model.get_parameter(name)) for name in NAMES)
    assert len(hub.requests) == 1


def test_the_layers_of_a_large_mixture_of_experts_stay_far_below_the_rate_limit():
    info = TensorInfo(torch.bfloat16, (768, 2048))
    tensors = [
        CachedTensor(
            str(n), info, Path(), HubFile("a/b", COMMIT, str(n // 1200)), n % 1200 * info.num_bytes
        )
        for n in range(19_200)
    ]
    assert len(group_neighbours(tensors)) == 16 * 15  # files of 3.8 GB


def test_an_agent_beside_the_folder_copies_nothing():
    assert provide(ModelSource.named("base"), NAMES) == 0
    assert not Path("assets").exists()


def test_a_returning_agent_receives_only_what_it_lacks(model, monkeypatch):
    monkeypatch.setattr(service, "local_weights", lambda source: None)
    source = ModelSource.named("base")
    assert [provide(source, NAMES[:num]) for num in (1, 2, 2)] == [TENSOR_BYTES, TENSOR_BYTES, 0]
    source.cache.path(NAMES[0]).write_bytes(b"truncated")
    assert provide(source, NAMES) == TENSOR_BYTES
    assert torch.equal(cached(source, NAMES[0]), model.get_parameter(NAMES[0]))
    model.get_parameter(NAMES[0]).data.zero_()
    model.save_pretrained("base")
    assert provide(changed := ModelSource.named("base"), NAMES) == 2 * TENSOR_BYTES
    assert not cached(changed, NAMES[0]).any()


def test_own_runs_do_not_use_received_layers(monkeypatch):
    monkeypatch.setattr(service, "local_weights", lambda source: None)
    source = ModelSource.named("base")
    with models_from(lambda *request: None):
        assert provide(source, NAMES) == 2 * TENSOR_BYTES
    assert not source.cache.path(NAMES[0]).exists()
    assert [model.name for model in cached_models()] == [source.name]


def test_weights_that_change_during_a_run_are_refused(model):
    source = ModelSource.named("base")
    open_weights(source)
    for file in source.files:
        Path(file).write_bytes(Path(file).read_bytes()[:-4] + b"1234")
    with pytest.raises(CheckpointError, match="changed"):
        open_weights(source).read(NAMES[0])
