"""PyTorch's answer decides which GPUs are used, and how much memory they offer."""

import json

import pytest
import torch

from coterie.launch.model_plan import ModelPlanSettings, _local_machines
from coterie.machine.compute.devices import device_notice, visible_gpus
from coterie.machine.compute.memory_limit import agent_memory_bytes
from coterie.machine.compute.torch_device import device_free_bytes, free_bytes

MIB = 2**20
WITHOUT_TORCH = """
import json, subprocess, sys
from coterie.machine.compute import devices
from coterie.machine.compute import memory_limit
gpus = devices.visible_gpus()
found = [gpus, devices.gpu_environment(gpus[1:]), memory_limit.agent_memory_bytes(None, 2) >> 20]
child = "from coterie.machine.compute import devices as d; d.QUERY_COMMAND = ()"
child += "; print(*d.visible_gpus())"
inherited = subprocess.check_output([sys.executable, "-c", child], text=True)
print(json.dumps([*found, inherited.split(), "torch" in sys.modules]))
"""


@pytest.mark.slow
@pytest.mark.processes
def test_rocm_counts_and_only_one_child_imports_torch(gpu, desk):
    gpu.configure(mib="100 1000 2000", rocm=True)
    gpu.monkeypatch.setenv("HIP_VISIBLE_DEVICES", "2,1")
    selection = {"CUDA_VISIBLE_DEVICES": "1", "HIP_VISIBLE_DEVICES": "1"}
    finished = desk.finish(desk.python("-c", WITHOUT_TORCH))
    assert json.loads(finished.out) == [["2", "1"], selection, 800, ["2", "1"], False]


def test_hidden_and_unused_cards_do_not_limit_the_budget(gpu):
    gpu.configure(mib="1000 100 2000")
    assert (visible_gpus(), agent_memory_bytes(None, 1)) == (("0", "1", "2"), 800 * MIB)
    used, unused = device_notice(num_agents=1)
    assert used == "Device: Emulated GPU 1.0 GiB (cuda)"
    assert unused.startswith("GPUs 1 and 2 are not used, because each process uses one GPU")
    gpu.monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,0")
    gpu.configure()
    assert (visible_gpus(), agent_memory_bytes(None, 4)) == (("2", "0"), 400 * MIB)


def test_a_plan_gives_each_agent_the_memory_of_its_own_card(gpu):
    gpu.configure(mib="3000 1000")
    machines = _local_machines(ModelPlanSettings(agents=3))
    assert [each.memory_bytes // MIB for each in machines] == [1200, 800, 1200]


@pytest.mark.processes
@pytest.mark.parametrize(
    "old", ["0", *(pytest.param(n, marks=pytest.mark.slow) for n in ("1", "0 1"))]
)
def test_training_leaves_out_the_cards_without_kernels(gpu, desk, old):
    gpu.configure(mib="1000 1000", old=old)
    finished = desk.run("train", desk.job(agents=None, until={"steps": 2}))
    assert finished.code == 0, finished.err
    assert f"GPU {old[0]} is not used, because" in finished.err


def test_the_allocator_s_cache_is_free_memory(gpu):
    gpu.configure(mib=512)
    gpu.monkeypatch.setenv("COTERIE_MEMORY_BYTES", "256MiB")
    before = device_free_bytes("cuda"), free_bytes("cuda")
    torch.empty(128 * MIB, dtype=torch.uint8, device="cuda")
    assert torch.cuda.memory_reserved() >= 128 * MIB
    assert (device_free_bytes("cuda"), free_bytes("cuda")) == before
