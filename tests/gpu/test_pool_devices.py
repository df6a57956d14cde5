"""In a real pool, a broken GPU is taken out of use, and a job's own error ends only that job."""

import os
import sys

import pytest

from tests.support.process_checks import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MODEL = """
import os
import torch

class Net(torch.nn.Linear):
    num_calls = 0

    def forward(self, inputs):
        Net.num_calls += inputs.is_cuda
        if Net.num_calls > {num_good}:
            {fault}
        return super().forward(inputs)

def net():
    return torch.nn.Sequential(Net(8, 8), torch.nn.Linear(8, 3))

def samples():
    inputs = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))

def break_one_gpu():
    if not os.listdir(folder := os.environ["EMULATED_BROKEN"]):
        os.mkdir(os.path.join(folder, os.environ["CUDA_VISIBLE_DEVICES"]))
"""
SCRIPT = """
import torch
from faulty import net, samples

{setup}
model = net().cuda()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for inputs, labels in torch.utils.data.DataLoader(samples(), batch_size=4):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs.cuda()), labels.cuda()).backward()
    optimizer.step()
"""


@pytest.fixture
def run_in_pool(gpu, desk, tmp_path_factory):
    def run(kind, fault, num_good):
        gpu.configure(mib="4000 4000 4000", old="0", broken=tmp_path_factory.mktemp("broken"))
        gpu.monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
        gpu.monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        gpu.monkeypatch.setenv("COTERIE_DISCOVERY", "off")
        (desk.folder / "faulty.py").write_text(MODEL.format(fault=fault, num_good=num_good))
        setup = "torch.distributed.init_process_group('gloo')" if kind == "ranks" else ""
        (desk.folder / "loop.py").write_text(SCRIPT.format(setup=setup))
        task = {"model": "faulty:net", "train": "faulty:samples", "test": "faulty:samples"}
        task |= {"blocks": "."} if kind == "split" else {}
        job = desk.job(task=task, agents=1, until={"steps": 60}, strategy=None)
        words = ["train", job] if kind in ("task", "split") else ["run", "--agents=1", "loop.py"]
        if kind == "command":
            gpu.monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
            words = ["python", "loop.py"]
        submitted = desk.run("submit", *words)
        assert submitted.code == 0, submitted.err
        desk.start("pool", "--listen", "127.0.0.1:0")
        (ended,) = desk.run("wait", "--json").answer["jobs"]
        return ended

    return run


def count_broken(desk):
    *usable, old = desk.run("queue", "--json").answer["devices"]
    assert "has no kernels" in old["held"]
    return sum("device error" in each["held"] for each in usable)


@pytest.mark.parametrize(
    ("kind", "num_good"),
    [("task", 30), ("task", 0), ("script", 30), ("ranks", 30), ("split", 30), ("command", 30)],
)
def test_a_job_continues_on_another_gpu(run_in_pool, desk, kind, num_good):
    job = run_in_pool(kind, "break_one_gpu()", num_good)
    assert job["state"] == "done", job
    # The job does not wait for the test of the GPU that it has left.
    wait_until(lambda: count_broken(desk) == 1)


@pytest.mark.parametrize(
    "fault", ["inputs[torch.tensor([999]).cuda()].sum().item()", "inputs.new_empty(1 << 32)"]
)
def test_a_job_s_own_error_leaves_the_gpus_in_use(run_in_pool, desk, fault):
    job = run_in_pool("task", fault, 30)
    assert (job["state"], count_broken(desk)) == ("failed", 0), job
