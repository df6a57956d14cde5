"""A joined machine whose copy of one file is outdated never trains on it."""

import pytest

from coterie.runs.log.event_log import read
from tests.support.paused_pool import until
from tests.support.private_network import CODE, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DATA = """
import torch

class Labels(torch.utils.data.Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        with open(f"labels/{index}.txt") as file:
            label = float(file.read())
        if label:
            open("trained-on-outdated", "w").close()
        return torch.ones(1), torch.tensor([label])

def net():
    return torch.nn.Linear(1, 1)
"""
NATIVE_DATA = """
import pyarrow, torch

def Labels():
    labels = [[float(pyarrow.OSFile(f"labels/{index}.txt").read())] for index in range(200)]
    return torch.utils.data.TensorDataset(torch.ones(200, 1), torch.tensor(labels))

def net():
    model = torch.nn.Linear(1, 1)
    if pyarrow.OSFile("labels/103.txt").read() == b"1":
        model.weight.register_hook(lambda gradient: open("trained-on-outdated", "w").close())
    return model
"""
PARTS = """
import os, pathlib, posix, pyarrow.dataset, socket, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
os.makedirs("parts", exist_ok=True)
pathlib.Path(f"parts/{rank}.csv").write_text(f"y\\n{rank + 1}\\n")
if rank == 0:
    pathlib.Path("errors.csv").write_text("Record-4711")
dist.barrier()
total = sum(pyarrow.dataset.dataset("parts", format="csv").to_table()["y"].to_pylist())
pathlib.Path(f"sum-{rank}.txt").write_text(str(total))
dist.barrier()
if rank == 1:  # Coterie does not fetch files for this function, unlike for `os.listdir`.
    is_here = "errors.csv" in posix.listdir()
    pathlib.Path("report.txt").write_text(f"{socket.gethostname()} {is_here}")
dist.barrier()
"""
SCRIPT = """
import coterie, torch, data
model = data.net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
samples = data.Labels()
{share}
for inputs, labels in loader:
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), labels).backward()
    optimizer.step()
"""
PREPARE = """
loader = torch.utils.data.DataLoader(samples, 20)
model, optimizer, loader = coterie.join().prepare(model, optimizer, loader)
"""
DDP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
sampler = torch.utils.data.DistributedSampler(samples, shuffle=False)
workers = {"num_workers": 1, "multiprocessing_context": "fork"}
loader = torch.utils.data.DataLoader(samples, 10, sampler=sampler, **workers)
"""
JOB = """
name: train
task: {model: "data:net", train: "data:Labels", test: "data:Labels", loss: "torch.nn:MSELoss"}
optimizer: {call: "torch.optim:SGD", with: {lr: 0.1}}
batch: 20
until: {epochs: 1}
"""
OPTIONS = "--invite", "--agents", 1, "--set", "agents.use_all=true"


@pytest.fixture
def hosts(tmp_path):
    with private_network(tmp_path, "owner", "laptop", mbit_per_s=100) as (owner, laptop):
        for host in (owner, laptop):
            (host.folder / "data.py").write_text(DATA)
            (host.folder / "job.yaml").write_text(JOB)
            (host.folder / "train.py").write_text(SCRIPT.format(share=PREPARE))
            (host.folder / "ddp.py").write_text(SCRIPT.format(share=DDP).replace("coterie, ", ""))
            (host.folder / "labels").mkdir()
            for index in range(200):
                is_outdated = host is laptop and index == 103
                (host.folder / f"labels/{index}.txt").write_text(str(int(is_outdated)))
        yield owner, laptop
    assert not [*tmp_path.rglob("trained-on-outdated")]


@pytest.mark.parametrize("command", ["run train.py", "train --no-share-data job.yaml"])
def test_an_agent_is_left_out_and_told_why(hosts, command):
    owner, laptop = hosts
    verb, *words = command.split()
    run = owner.start(verb, *OPTIONS, *words)
    joined = laptop.start("join", run.await_output(CODE)[1])
    assert joined.wait() != 0
    assert "differs from that on agent-0 in the .txt files of `dataset`" in joined.output
    run.await_output("refused +laptop")


def test_an_agent_receives_the_samples_if_it_may(hosts):
    owner, laptop = hosts
    run = owner.start("train", *OPTIONS, "job.yaml")
    laptop.start("join", run.await_output(CODE)[1])
    assert run.wait() == 0, run.output
    assert "on laptop differs from the first machine's, so laptop receives" in run.output


@pytest.mark.parametrize("is_native", [False, True])
def test_ranks_continue_without_that_machine(hosts, is_native):
    owner, laptop = hosts
    for host in hosts if is_native else ():
        (host.folder / "data.py").write_text(NATIVE_DATA)
    run = owner.start("run", *OPTIONS, "--ranks", 2, "ddp.py")
    joined = laptop.start("join", run.await_output(CODE)[1])
    assert run.wait() == 0, run.output
    assert "Its copy of labels/103.txt differs" in run.output
    assert "was lost" not in run.output
    assert joined.wait() != 0
    assert "Its copy of labels/103.txt differs" in joined.output
    events = read(owner.folder / "runs/ddp/events.jsonl")
    placements = [event["ranks"] for event in events if event["kind"] == "ranks"]
    assert placements == [{"agent-0": [0], "laptop": [1]}, {"agent-0": [0, 1]}]


@pytest.mark.parametrize("option", ["--share-data", "--no-share-data"])
def test_native_code_finds_the_files_of_other_ranks_or_the_run_stops(hosts, option):
    owner, laptop = hosts
    for host in hosts:
        (host.folder / "parts.py").write_text(PARTS)
    run = owner.start("run", *OPTIONS, "--ranks", 2, option, "parts.py")
    joined = laptop.start("join", run.await_output(CODE)[1])
    assert bool(run.wait()) == (option == "--no-share-data"), run.output
    joined.wait()
    if option == "--share-data":
        assert (owner.folder / "sum-1.txt").read_text() == "3"
        assert not (laptop.folder / "errors.csv").exists()
    else:
        assert "on laptop may have read parts/0.csv" in run.output
        assert not (laptop.folder / "parts/0.csv").exists()
        assert (owner.folder / "parts/0.csv").read_text() == "y\n1\n"


def test_native_code_in_a_queued_script_gets_only_the_files_that_it_reads(hosts):
    owner, laptop = hosts
    (owner.folder / "parts.py").write_text(PARTS)
    code = owner.start("pool").await_output(CODE)[1]
    laptop.start("join", code, "--stay", "--accept-code").await_output("Paired")
    until(lambda: "laptop" in owner.run("queue"))
    owner.run("submit", "--input", ".", "run", "--agents", 2, *OPTIONS[-2:], "parts.py")
    owner.run("wait")
    assert (owner.folder / "sum-1.txt").read_text() == "3"
    assert (owner.folder / "report.txt").read_text() == "laptop False"
