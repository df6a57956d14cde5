"""The files that a script writes on another host end up in the user's folder."""

import signal
import time

import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp

from tests.support.private_network import CODE, private_network
from tests.support.warm_start import WARM_RANKS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHARDS = """
import os, shutil, signal, time, safetensors.torch, torch
import torch.distributed as dist, torch.distributed.checkpoint as dcp

dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer, double = torch.optim.SGD(model.parameters(), 0.1), torch.compile(abs, backend="eager")
print("rank", rank, "finds", sorted(name for name in os.listdir() if name.endswith("-first")))
if not os.path.exists("0-first"):
    torch.save(rank, f"{rank}-first")
stops = torch.zeros(1)
signal.signal(signal.SIGTERM, lambda *_: stops.add_(1))
for step in range(int(os.environ["NUM_STEPS"])):
    dist.all_reduce(total := stops.clone())
    if total:
        dcp.save({f"part {rank}": torch.ones(9)}, checkpoint_id="stopped")
        raise SystemExit
    double(model(torch.ones(2))).backward()
    optimizer.step()
    print("trained", step)
    time.sleep(0.1)
for folder in ("old", "final"):
    os.makedirs("tmp", exist_ok=True)
    dcp.save({f"part {rank}": torch.full((500_000,), rank)}, checkpoint_id="tmp")
    if rank == 0:
        os.rename("tmp", folder)
    dist.barrier()
if rank == 0:
    shutil.rmtree("old")
safetensors.torch.save_file(model.module.state_dict(), f"{rank}.safetensors")
dist.destroy_process_group()
"""
REUSED_FOLDER = """
import os, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
for step in range(6):
    os.makedirs("tmp", exist_ok=True)
    torch.save(torch.full((1_000_000,), step), f"tmp/shard-{dist.get_rank()}")
    dist.barrier()
    if dist.get_rank() == int(os.environ["RENAMING_RANK"]):
        os.rename("tmp", f"step-{step}")
    dist.barrier()
    time.sleep(0.05)
"""
BARRIERS = """
import os, shutil, subprocess, sys, torch, torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
if rank == 0:
    os.mkdir("last"), os.mkdir("best")
dist.group.WORLD.barrier().wait() if rank else dist.barrier()
torch.save(rank, f"last/saved-{rank}")
subprocess.run([sys.executable, "-c", f"open('last/child-{rank}', 'w').close()"], check=True)
dist.barrier(async_op=True).wait()
dist.monitored_barrier()
for name in os.listdir("last") if rank == 0 else ():
    shutil.copy(f"last/{name}", "best")
dist.broadcast_object_list([rank])
print("rank", rank, "finds", *sorted(os.listdir("best")))
"""
MAIN_PROCESS = """
import atexit, socket, time, coterie, torch
from torch.utils.data import DataLoader

me, model = coterie.join(), torch.nn.Linear(2, 1)
optimizer, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(torch.ones(16, 2), 8)
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in me.epochs(8):
    for inputs in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        time.sleep(0.1)
    if me.is_first:
        with open("log.txt", "a") as log:
            print(epoch, socket.gethostname(), file=log)
        print("finished", epoch)
        if epoch == 2 and open("log.txt").read().count("2 ") == 1:
            time.sleep(600)
if me.is_first:
    atexit.register(torch.save, model.state_dict(), "final.pt")
"""


def test_the_user_gets_all_shards_and_a_new_host_gets_the_files_of_a_resumed_run(tmp_path):
    with private_network(tmp_path, "owner", "laptop", "pc") as (owner, laptop, pc):
        (owner.folder / "train.py").write_text(SHARDS)
        owner.env |= WARM_RANKS
        options = "run", "--invite", "--ranks", 2, "--set", "agents.use_all=true"
        owner.env["NUM_STEPS"] = laptop.env["NUM_STEPS"] = "10000"
        run = owner.start(*options, "train.py")
        agent = laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        run.await_output("trained 3")
        run.process.send_signal(signal.SIGTERM)
        run.wait(), agent.wait()
        assert len([*(owner.folder / "stopped").glob("*.distcp")]) == 2, run.output
        owner.env["NUM_STEPS"] = pc.env["NUM_STEPS"] = "60"
        run = owner.start(*options, "--resume", "train.py")
        agent = pc.start("join", run.await_output(CODE)[1], "--accept-code")
        assert (run.wait(), agent.wait()) == (0, 0), run.output
    assert "rank 1 finds ['0-first', '1-first']" in agent.output
    parts = {f"part {rank}": torch.full((500_000,), -1) for rank in range(2)}
    dcp.load(parts, checkpoint_id=owner.folder / "final", no_dist=True)
    assert [part.unique().tolist() for part in parts.values()] == [[0], [1]]
    assert not {"old", "tmp"} & {path.name for path in owner.folder.iterdir()}
    weights = [safetensors.torch.load_file(owner.folder / f"{n}.safetensors") for n in range(2)]
    torch.testing.assert_close(*weights)


@pytest.mark.parametrize("renaming_rank", ["0", "1"])
def test_all_checkpoints_from_one_temporary_folder_are_complete(tmp_path, renaming_rank):
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        (owner.folder / "train.py").write_text(REUSED_FOLDER)
        owner.env |= WARM_RANKS
        owner.env["RENAMING_RANK"] = laptop.env["RENAMING_RANK"] = renaming_rank
        options = "--invite", "--ranks", 2, "--set", "agents.use_all=true"
        run = owner.start("run", *options, "train.py")
        agent = laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        assert (run.wait(), agent.wait()) == (0, 0), run.output
    shards = owner.folder.glob("*/shard-*")
    found = {f"{each.parent.name}/{each.name}": torch.load(each)[0].item() for each in shards}
    assert found == {f"step-{k}/shard-{rank}": k for k in range(6) for rank in "01"}, run.output


@pytest.mark.parametrize("encrypts", ["true", "false"])
def test_each_rank_finds_the_files_of_all_processes_after_a_barrier(tmp_path, encrypts):
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        (owner.folder / "train.py").write_text(BARRIERS)
        owner.env |= WARM_RANKS
        options = "--invite", "--ranks", 2, "--set", "agents.use_all=true"
        run = owner.start("run", *options, "--set", f"encrypt={encrypts}", "train.py")
        agent = laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        assert (run.wait(), agent.wait()) == (0, 0), run.output
    assert "rank 0 finds child-0 child-1 saved-0 saved-1" in run.output
    assert "rank 1 finds child-0 child-1 saved-0 saved-1" in agent.output
    assert "incomplete" not in run.output


def test_an_agent_whose_set_up_fails_while_it_returns_is_tried_again(desk):
    (desk.folder / "train.py").write_text("""
import os, time, coterie, torch
from pathlib import Path
(notes := Path(".cache")).mkdir(exist_ok=True)  # Coterie leaves this folder alone.
if (notes / "killed").exists() and not (notes / "failed").exists():
    (notes / "failed").touch()
    raise FileNotFoundError("trainer_state.json")
is_back = (notes / "failed").exists()
me, model = coterie.join(), torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 2), 8)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for epoch in me.epochs(300):
    for inputs in loader:
        optimizer.zero_grad(), model(inputs).mean().backward(), optimizer.step()
        is_back and (notes / "back").touch()
    if epoch == 2 and not me.is_first and not (notes / "killed").exists():
        (notes / "killed").touch(), os.kill(os.getpid(), 9)
    time.sleep(0.0 if (notes / "back").exists() else 0.5)
""")
    end = desk.run("run", "--agents", 2, "--exact", "--set", "agents.use_all=true", "train.py")
    assert end.code == 0, end.err
    assert (desk.folder / ".cache/back").exists(), end.out


def test_the_files_of_a_main_process_follow_it_and_end_on_the_users_machine(tmp_path):
    with private_network(tmp_path, "owner", "laptop", "pc") as (owner, laptop, pc):
        (owner.folder / "train.py").write_text(MAIN_PROCESS)
        run = owner.start("up", "--invite", "--agents", 0, "--wait", 2, "--exact", "train.py")
        for count, host in enumerate((laptop, pc), 1):
            host.start("join", run.await_output(CODE, count)[1], "--accept-code")
            run.await_output(f"ready +{host.name}")
        log = owner.folder / "log.txt"
        while not (log.exists() and "2 " in log.read_text()):
            assert run.process.poll() is None, run.output
            time.sleep(0.1)
        (laptop if log.read_text().split()[-1] == laptop.name else pc).power_off()
        assert run.wait() == 0, run.output
    epochs, hosts = zip(*map(str.split, log.read_text().splitlines()), strict=True)
    assert "".join(dict.fromkeys(epochs)) == "01234567"  # A lost epoch is trained again.
    assert "has not sent" not in run.output
    assert hosts[2] != hosts[-1]
    assert torch.load(owner.folder / "final.pt").keys() == {"weight", "bias"}


def test_a_resumed_script_with_shared_batches_keeps_what_its_set_up_deletes(desk):
    (desk.folder / "train.py").write_text("""
import os, shutil, time, coterie, torch
me, model = coterie.join(), torch.nn.Linear(2, 1)
shutil.rmtree("out", ignore_errors=True), os.mkdir("out")
if os.path.exists("interrupts"):
    open("runs/train/.stop", "w").close(), time.sleep(1000)
open("out/log.txt", "w").close()
loader = torch.utils.data.DataLoader(torch.ones(16, 2), 8)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for epoch in me.epochs(3):
    for inputs in loader:
        optimizer.zero_grad(), model(inputs).mean().backward(), optimizer.step()
    epoch or torch.save(epoch, "out/best.pt")
    with open("out/log.txt", "a") as log:
        log.write(str(epoch))
""")
    assert desk.run("run", "--agents", 1, "--set", "until.steps=3", "train.py").code == 0
    (desk.folder / "interrupts").touch()
    assert desk.run("run", "--agents", 1, "--resume", "train.py").code == 130
    assert (desk.folder / "out/best.pt").exists()
    (desk.folder / "interrupts").unlink()
    end = desk.run("run", "--agents", 1, "--resume", "--set", "until.steps=9", "train.py")
    assert end.code == 0, end.err
    assert torch.load(desk.folder / "out/best.pt") == 0
    assert (desk.folder / "out/log.txt").read_text() == "0112"  # The limit has also ended epoch 1.


@pytest.mark.parametrize("every_s", [0.001, 1e6])
def test_the_files_of_a_main_process_that_dies_before_it_saves_are_complete(desk, every_s):
    (desk.folder / "train.py").write_text("""
import os, time, coterie, torch
me, model = coterie.join(), torch.nn.Linear(2, 1)
if me.is_first:
    table = open("table.txt", "w", buffering=1)
    print("header", file=table)
loader = torch.utils.data.DataLoader(torch.ones(32, 2), 8)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
for epoch in me.epochs(4):
    for inputs in loader:
        optimizer.zero_grad(), model(inputs).mean().backward(), optimizer.step(), time.sleep(0.05)
    if me.is_first:
        print(epoch, file=table)
        if epoch == 2 and not os.path.exists("killed"):
            open("killed", "w").close(), os.kill(os.getpid(), 9)
        with open("log.txt", "a") as log:
            log.write(str(epoch))
""")
    options = ("--set", "agents.use_all=true", "--set", f"checkpoint_every_s={every_s:f}")
    end = desk.run("run", "--agents", 2, *options, "train.py")
    assert end.code == 0, end.out + end.err
    assert (desk.folder / "log.txt").read_text() == "0123", end.out + end.err
    assert (desk.folder / "table.txt").read_text().split() == ["header", *"0123"]
