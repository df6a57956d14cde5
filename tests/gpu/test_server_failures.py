"""A bad input does not disable a server's GPU, and a server recovers if its GPU fails."""

import json
import urllib.error
import urllib.request

import emulated_device
import pytest
import tiny_llama
import torch
import yaml
from safetensors.torch import save_file

from coterie.serving.loading.open import open_model
from tests.support.http_server import serving, wait_until

NETS = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items = torch.nn.Embedding(50, 2), torch.nn.Parameter(torch.ones(9, 2))

    def forward(self, ids):
        return self.users(ids[:, 0]) * self.items[ids[:, 1]]

def data():
    return torch.utils.data.TensorDataset(torch.ones(4, 2).long(), torch.zeros(4).long())
"""
PREDICT = "/v1/models/shop:predict"
GOOD, UNKNOWN_USER, NEGATIVE_USER, UNKNOWN_ITEM = (
    {"instances": [ids]} for ids in ([1, 2], [50, 2], [-1, 2], [1, 9])
)


@pytest.fixture
def run(desk):
    (desk.folder / "recommender.py").write_text(NETS)
    task = {"model": "recommender:Net", "train": "recommender:data", "test": "recommender:data"}
    job = {"name": "shop", "root": str(desk.folder), "task": task, "batch": 1}
    (folder := desk.runs / "shop").mkdir(parents=True)
    job |= {"until": {"steps": 1}, "optimizer": "torch.optim:SGD"}
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    (folder / "events.jsonl").touch()
    weights = {"users.weight": torch.ones(50, 2), "items": torch.ones(9, 2)}
    save_file(weights, folder / "best.safetensors")
    return folder


def ask(url, request=None):
    try:
        with urllib.request.urlopen(url, request and json.dumps(request).encode()) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_only_a_failed_gpu_fails_the_health_checks(gpu, run):
    with serving(open_model(run, device="cuda")) as (port, _):
        url = f"http://127.0.0.1:{port}"
        for request in (UNKNOWN_USER, NEGATIVE_USER):
            assert "out of range for an embedding" in ask(url + PREDICT, request)[1]
        assert (ask(url + PREDICT, GOOD)[0], ask(f"{url}/readyz")[0]) == (200, 200)
        assert ask(url + PREDICT, UNKNOWN_ITEM)[0] == 500
        assert (ask(f"{url}/readyz")[0], ask(f"{url}/livez")[0]) == (503, 503)
        assert "GPU has failed" in ask(url + PREDICT, GOOD)[1]


def test_a_language_model_notices_that_its_gpu_has_failed(gpu, tmp_path):
    tiny_llama.save_llama(tmp_path / "tiny", num_hidden_layers=1)
    request = {"prompt": "w5", "max_tokens": 2}
    with serving(open_model(tmp_path / "tiny", device="cuda")) as (port, _):
        url = f"http://127.0.0.1:{port}"
        assert ask(f"{url}/v1/completions", request)[0] == 200
        emulated_device.state().has_failed = True
        assert "error" in ask(f"{url}/v1/completions", request | {"stream": True})[1]
        assert ask(f"{url}/readyz")[0] == 503


@pytest.mark.slow
@pytest.mark.processes
def test_a_server_replaces_the_process_whose_gpu_has_failed(gpu, desk, run):
    gpu.configure(mib="1024 1024")
    server = desk.start("serve", run, "--port", 0, "--device", "cuda:1", "--json")
    url = json.loads(server.stdout.readline())["url"]
    assert ask(url + PREDICT, GOOD)[0] == 200
    assert 'coterie_rows_total{model="shop"} 1.0' in ask(f"{url}/metrics")[1]
    assert ask(url + PREDICT, UNKNOWN_ITEM)[0] == 500
    wait_until(lambda: ask(f"{url}/readyz")[0] == 503)
    assert ask(f"{url}/livez")[0] == 200
    wait_until(lambda: ask(f"{url}/readyz")[0] == 200)
    assert ask(url + PREDICT, GOOD)[0] == 200
    server.terminate()
    assert desk.finish(server).code == 0
