"""A script for torchrun runs as real ranks, and ends as it would under torchrun."""

import json
import os
import shutil
import signal
from unittest import mock

import pytest

from tests.support import losses
from tests.support.warm_start import WARM_RANKS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

HEAD = """
import atexit, os, sys, time, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
print("<first line>")
atexit.register(lambda: open("exits", "a").write("."))
rank = int(os.environ.get("RANK", 0))
"""
TWENTY_LOSSES = """
import losses
x, y = losses.make_samples(12)
def train(loss, model, ranks):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for step in range(5):
        optimizer.zero_grad()
        (sum(loss(model(x[r::3]), y[r::3], step) for r in ranks) / len(ranks)).backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters())
def compare(name, loss):
    dist.init_process_group("nccl")
    model = DistributedDataParallel(losses.make_model())
    found, wanted = train(loss, model, [rank]), train(loss, losses.make_model(), range(3))
    dist.all_reduce(num_equal := torch.tensor(int(torch.allclose(found, wanted, atol=1e-5))))
    if rank == 0:
        print(name, "is equal on", num_equal.item(), "ranks", file=sys.stderr)
    dist.barrier()
    dist.destroy_process_group()  # Freeing the model after this can deadlock in Gloo.
for each in losses.LOSSES.items():
    compare(*each)
"""
UNTIL_TOLD = """
dist.init_process_group()
model, data = DistributedDataParallel(torch.nn.Linear(1, 1)), torch.ones(100_000, 1)
optimizer = torch.optim.SGD(model.parameters())
for x in torch.utils.data.DataLoader(data, sampler=torch.utils.data.DistributedSampler(data)):
    model(x).sum().backward()
    optimizer.step()
    time.sleep(0.02)
    dist.all_reduce(is_told := torch.tensor(int(os.path.exists("end"))))
    if is_told:
        break
"""
JOINS = """
import coterie
model = torch.nn.Linear(1, 1)
parts = model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(8, 1), 4)
model, optimizer, loader = getattr(coterie, "join")().prepare(*parts)
for x in loader:
    model(x).mean().backward()
    optimizer.step()
print("<world size>", os.environ.get("WORLD_SIZE"))
"""


def start(desk, text, *options):
    (desk.folder / "small.py").write_text(HEAD + text)
    return desk.start("run", "--agents", 2, "--json", "--runs", desk.runs, *options, "small.py")


@mock.patch.dict(os.environ, WARM_RANKS)
def test_twenty_losses_give_the_mean_gradient_of_the_ranks(desk):
    shutil.copy(losses.__file__, desk.folder)
    end = desk.finish(start(desk, TWENTY_LOSSES, "--exact", "--ranks", 3))
    assert (end.code, end.err.count("is equal on 3 ranks")) == (0, 20), end.err
    assert end.err.count("<first line>") == json.loads(end.out)["ranks"] == 3
    assert (desk.folder / "exits").read_text() == "..."
    assert "agent-0 runs ranks 0 and 1" in desk.run("explain", "small").out
    assert desk.run("audit", "small", "--json").answer["exact"] is None


@mock.patch.dict(os.environ, WARM_RANKS)
def test_a_script_that_only_looks_for_its_rank_keeps_shared_batches(desk):
    end = desk.finish(start(desk, JOINS))
    assert end.code == 0, end.err
    assert "shared batches. The global batch size is 4." in end.err
    assert "<world size> None" in end.err


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("dist.init_process_group(); 1 / (1 - rank); dist.barrier()", "1 failed: ZeroDivision"),
        ("torch.optim.SGD([torch.ones(1)]).step()", "trains alone"),
        ("sys.exit(3 * rank)", "ended with 3"),
        ("torch.multiprocessing.spawn(print)", "their own ranks"),
    ],
)
@mock.patch.dict(os.environ, WARM_RANKS)
def test_a_mistake_ends_the_run_and_is_named(desk, text, words):
    end = desk.finish(start(desk, text))
    assert end.code == 2, end.err
    assert words in end.out + end.err
    assert desk.await_empty() == []


def test_the_ranks_outlive_their_coordinator_and_save_before_their_agent_leaves(desk):
    run = start(desk, UNTIL_TOLD)

    def await_step_after(wanted):
        seq = desk.await_event(wanted)["seq"]
        desk.await_event(lambda event: event["kind"] == "progress" and event["seq"] > seq)

    await_step_after(lambda event: event["kind"] == "progress")
    desk.coordinator().kill()
    await_step_after(lambda event: event["kind"] == "coordinator")
    assert sum(event["kind"] == "ranks" for event in desk.events()) == 1
    desk.agent("agent-0").children()[0].terminate()
    await_step_after(lambda event: event.get("attempt") == 2)
    run.send_signal(signal.SIGINT)
    end = desk.finish(run)
    assert end.code == 130, end.err
    assert "continue from Coterie's checkpoint" in end.answer["notes"][0]
    assert end.answer["checkpoint"].endswith(f"step-{end.answer['steps']}")
