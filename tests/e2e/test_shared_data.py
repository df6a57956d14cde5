"""A host without the data trains through the real commands, also when processes die."""

from __future__ import annotations

import json
import shutil
import time

import numpy as np
import psutil
import pytest
import torch
from safetensors.torch import load_file

from tests.support.private_network import TIMEOUT_S, private_network
from tests.support.warm_start import WARM_RANKS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CODE = """
import coterie, numpy as np, torch

class Noisy(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + torch.rand(3) * np.random.rand(), y

def data(noisy=False):
    x = torch.from_numpy(np.load("x.npy"))
    return (Noisy if noisy else torch.utils.data.TensorDataset)(x, x.argmax(1))

def never_cached():
    return coterie.Transformed(data(), torch.abs)

def model():
    return torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(3, 3))
"""
SCRIPT = """
import coterie, mine, torch
from torch.utils.data import DataLoader, random_split

train, _ = random_split(coterie.shared_dataset("train", mine.data), [0.9, 0.1])
test = coterie.shared_dataset("test", mine.data)
me = coterie.join()
model = mine.model()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model, optimizer, loader = me.prepare(model, optimizer, DataLoader(train, 16, shuffle=True))
for epoch in range(2):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
print("tested", sum(len(y) for x, y in DataLoader(test, 64, num_workers=2)))
"""
TASK = {"model": "mine:model", "train": "mine:data", "test": "mine:data"}
EXACT = ("--strategy", "all-reduce", "--set", "deterministic=true")


@pytest.fixture
def hosts(tmp_path):
    with private_network(tmp_path, "first", "second") as hosts:
        for host in hosts:
            (host.folder / "mine.py").write_text(CODE)
            (host.folder / "train.py").write_text(SCRIPT)
        np.save(hosts[0].folder / "x.npy", np.random.default_rng(0).random((320, 3), np.float32))
        yield hosts


def write_job(host, task=TASK, **keys):
    job = {"name": "job", "optimizer": "torch.optim:Adam", "batch": 16, "until": {"epochs": 2}}
    (host.folder / "job.yaml").write_text(json.dumps({**job, "task": task, **keys}))


def start(hosts, *arguments):
    run = hosts[0].start("up", *arguments)
    address, key = run.await_output(r"coterie join (\S+) --key '?([^'\s]+)").groups()
    return run, hosts[1].start("join", address, "--key", key, "--name", "pi")


def finish(hosts, *arguments):
    run, agent = start(hosts, *arguments)
    assert agent.wait() == 0, run.output + agent.output
    assert run.wait() == 0, run.output + agent.output
    return run.output + agent.output


def assert_equal_runs(host):
    runs = (host.folder / "runs").iterdir()
    one, other = (load_file(max(run.glob("checkpoints/step-*/model.safetensors"))) for run in runs)
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def test_a_resumed_run_on_received_samples_equals_a_run_on_local_data(hosts):
    write_job(hosts[0], {**TASK, "train": {"call": "mine:data", "with": {"noisy": True}}})
    assert "receives" in finish(hosts, *EXACT, "--share-data", "--epochs", 1, "job.yaml")
    finish(hosts, *EXACT, "--share-data", "--resume", "job.yaml")
    shutil.copy(hosts[0].folder / "x.npy", hosts[1].folder)
    finish(hosts, *EXACT, "job.yaml")
    assert_equal_runs(hosts[0])


def test_a_script_on_received_samples_equals_one_on_local_data(hosts):
    assert "tested 320" in finish(hosts, *EXACT, "--share-data", "train.py")
    shutil.copy(hosts[0].folder / "x.npy", hosts[1].folder)
    finish(hosts, *EXACT, "train.py")
    assert_equal_runs(hosts[0])


def test_the_source_of_a_script_shares_the_imports_of_local_agents(hosts, tmp_path):
    record = """
import os
with open(os.environ["PARENTS"], "a") as file:
    print(os.getppid(), file=file)
"""
    for number, host in enumerate(hosts):
        (host.folder / "mine.py").write_text(CODE + record)
        host.env |= {"PARENTS": str(tmp_path / f"{number}.txt")}
    finish(hosts, *EXACT, "--share-data", "train.py")
    of_agent, of_source = (tmp_path / "0.txt").read_text().split()
    assert of_source == of_agent


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("mine.data()", "create the dataset with `coterie.shared_dataset`"),
        ("coterie.join(), coterie.shared_dataset('a', mine.data)", "before `coterie.join()`"),
    ],
)
def test_a_script_that_lacks_its_data_is_told_the_remedy(hosts, line, remedy):
    for host in hosts:
        (host.folder / "train.py").write_text(f"import coterie, mine\n{line}")
    _, agent = start(hosts, "--agents", 0, "--share-data", "train.py")
    assert agent.wait() == 2
    assert remedy in agent.output


def test_real_ranks_on_received_samples_equal_those_on_local_data(hosts):
    ddp = """model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(train, 16, sampler=torch.utils.data.DistributedSampler(train))"""
    lines = SCRIPT.replace("me = coterie.join()", "torch.distributed.init_process_group()")
    text = "\n".join(ddp if "me.prepare" in line else line for line in lines.splitlines())
    for host in hosts:
        (host.folder / "train.py").write_text(text)
        host.env |= WARM_RANKS
    options = ("--set", "agents.use_all=true", "--key-minutes", 5)
    assert "pi runs rank 1" in finish(hosts, *options, "--share-data", "train.py")
    shutil.copy(hosts[0].folder / "x.npy", hosts[1].folder)
    finish(hosts, *options, "train.py")
    assert_equal_runs(hosts[0])


def test_separate_tasks_receive_their_samples(hosts):
    write_job(hosts[0], {"kind": "separate", "tasks": {"a": TASK, "b": TASK}})
    assert "the train set of b" in finish(hosts, "--agents", 0, "--share-data", "job.yaml")


@pytest.mark.parametrize(("num_local", "strategy"), [(0, "all-reduce"), (1, "local-sgd(4)")])
def test_the_run_survives_its_source_and_its_coordinator(hosts, num_local, strategy):
    keys = {"until": {"minutes": 9}, "agents": {"use_all": True}}
    write_job(hosts[0], {**TASK, "train": "mine:never_cached"}, strategy=strategy, **keys)
    run, agent = start(hosts, "--agents", num_local, "--share-data", "job.yaml")

    def events(kind):
        lines = (hosts[0].folder / "runs/job/events.jsonl").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def num_trained():
        return sum(event["num_samples"] for event in events("work") if event["member"] == "pi")

    def await_training():
        wanted, deadline_s = num_trained() + 2000, time.monotonic() + TIMEOUT_S
        while num_trained() < wanted:
            assert agent.process.poll() is None, run.output + agent.output
            assert time.monotonic() < deadline_s
            time.sleep(0.2)

    for module in (
        "coterie.launch.processes.data_source",
        "coterie.launch.processes.coordinator_process",
    ):
        await_training()
        children = psutil.Process(run.process.pid).children(recursive=True)
        next(child for child in children if module in child.cmdline()).kill()
    await_training()
    run.process.terminate()
    run.wait()
    (summary,) = events("summary")
    assert (summary["samples_lost"], summary["samples_repeated"]) == (0, 0)
    assert agent.output.count("joined the run") == 1
