"""A DDP script runs as real ranks on two hosts, on a network that no packet can leave."""

import re

import pytest
import torch

from coterie.runs.log.event_log import read
from tests.support.private_network import CODE, private_network
from tests.support.warm_start import WARM_RANKS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import os, sys, time, torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(320, 8)
layers = nn.Linear(8, 900), nn.BatchNorm1d(900), nn.Dropout(), nn.Linear(900, 8)
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
for epoch in range(20):
    loader.sampler.set_epoch(epoch)
    for inputs in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs).backward()
        optimizer.step()
        time.sleep(float(os.environ.get("PAUSE_S", 0)))
    if dist.get_rank() == 0:
        print("epoch", epoch, "used", dist.group.WORLD.name())
if dist.get_rank() == 0:
    torch.save(model.state_dict(), sys.argv[1])
dist.barrier()
dist.destroy_process_group()
if sys.argv[1] == "theirs.pt":
    os._exit(0)  # Without Coterie, Gloo's threads can block or abort the interpreter's exit.
"""


def test_the_weights_equal_those_of_torchrun_although_the_second_host_is_lost(tmp_path):
    with private_network(tmp_path, "owner", "laptop", mbit_per_s=100) as (owner, laptop):
        (owner.folder / "ddp.py").write_text(SCRIPT)
        owner.env |= WARM_RANKS
        laptop.env["PAUSE_S"] = "0.2"  # The run must not end before the laptop is lost.
        options = "--ranks", 2, "--set", "agents.use_all=true", "--set", "checkpoint_every_s=1"
        run = owner.start("run", "--invite", "--agents", 1, *options, "ddp.py", "ours.pt")
        laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        run.await_output("epoch 1 used coterie")
        laptop.power_off()
        assert run.wait() == 0, run.output
        launcher = "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-port=7001"
        owner.env |= {"GLOO_SOCKET_IFNAME": "lo", "RES_OPTIONS": "timeout:1 attempts:1"}
        torchrun = owner.python(*launcher, "ddp.py", "theirs.pt")
        assert torchrun.wait() == 0, torchrun.output
    assert "encrypted between machines" in run.output
    assert "continue from Coterie's checkpoint" in run.output
    events = read(owner.folder / "runs/ddp/events.jsonl")
    placements = [event["ranks"] for event in events if event["kind"] == "ranks"]
    assert placements == [{"agent-0": [0], "laptop": [1]}, {"agent-0": [0, 1]}]
    ours, theirs = (torch.load(owner.folder / name) for name in ("ours.pt", "theirs.pt"))
    torch.testing.assert_close(ours, theirs)


def test_three_ranks_exchange_compressed_updates_between_two_hosts(tmp_path):
    script = SCRIPT.replace("range(20)", "range(2)").replace(
        "if dist.get_rank() == 0:\n    torch.save(model.state_dict(), sys.argv[1])",
        "optimizer.step(); model.eval(); print('sum', sum(p.sum() for p in model.parameters()))",
    )
    with private_network(tmp_path, "owner", "laptop", mbit_per_s=100) as (owner, laptop):
        (owner.folder / "ddp.py").write_text(script)
        options = "--ranks", 3, "--set", "agents.use_all=true", "--strategy", "diloco-int8(4)"
        run = owner.start("run", "--invite", "--agents", 1, *options, "ddp.py", "unused")
        laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        assert run.wait() == 0, run.output
    assert "encrypted between machines" in run.output
    sums = re.findall(r"sum tensor\((-?\d+\.\d+)", run.output)
    assert sums == sums[:1] * 3 != []
