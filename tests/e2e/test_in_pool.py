"""Runs whose agents a pool assigns, played by `coterie up --agents 0` and `coterie join`."""

import socket
import subprocess
import sys

import pytest

from coterie.cluster.transport.control.key_files import write_key_files
from coterie.errors import EXIT_TERMINATED
from coterie.runs.folder.requests import send_request

pytestmark = pytest.mark.processes

PLAIN = """
import torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(200):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    with open("out.txt", "a") as file:
        file.write("x")
"""
NO_STEP = "open('out.txt', 'a').write('x' * 200)\n"
SHARED = """
import time, torch, coterie
me = coterie.join()
model = torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(8, 2)), 4)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
for epoch in range(40):
    for (rows,) in loader:
        optimizer.zero_grad()
        model(rows).square().mean().backward()
        optimizer.step()
        time.sleep(0.1)
    if me.is_first:
        torch.save(model.state_dict(), f"epoch{epoch}.pt")
"""
LOGGING = """
import atexit, os, signal, sys, time, torch, coterie
def append(name, row):
    with open(name, "a") as file:
        print(row, file=file)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
atexit.register(append, "end.txt", "atexit")
log = open("open.txt", "w")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.ones(8, 2), 4)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    model, optimizer, loader = coterie.join().prepare(model, optimizer, loader)
try:
    for epoch in range(40):
        for rows in loader:
            optimizer.zero_grad()
            model(rows).square().mean().backward()
            optimizer.step()
            time.sleep(0.1)
        append("appended.txt", epoch)
        print(epoch, file=log)
    append("end.txt", "closing")
finally:
    append("end.txt", "finally")
"""
STATEFUL = """
import json, os, time, torch, coterie
me = coterie.join()
torch.manual_seed(0)
out = f"exp1/{time.time_ns()}"
if me.is_first:
    os.makedirs("exp1")
    os.makedirs(out)
    log = open(f"{out}/rows.txt", "w")
model = torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.randn(68, 2), 4)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
def train(history):
    total = 0.0
    for index, rows in enumerate(loader):
        optimizer.zero_grad()
        loss = model(rows).square().mean()
        loss.backward()
        optimizer.step()
        total += loss.item() * len(rows)
        history.append({"index": index, "loss": round(loss.item(), 4)})
        time.sleep(0.05)
    return total
history = []
for epoch in EPOCHS(5):
    print(epoch, round(train(history), 3), file=log)
json.dump(history, open(f"{out}/history.json", "w"))
"""


class Moves:
    def __init__(self, desk):
        self.desk = desk
        write_key_files(desk.folder / "keys")
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.endpoint = f"127.0.0.1:{free.getsockname()[1]}"

    def start(self, *words):
        options = ("--agents", 0, "--listen", self.endpoint, "--keys", "keys", "--ship")
        in_pool = ("--set", "agents.in_pool=true", "--runs", self.desk.runs)
        return self.desk.start("up", *options, *in_pool, *words)

    def start_script(self, text):
        (self.desk.folder / "small.py").write_text(text)
        return self.start("small.py")

    def join(self, name):
        """The agent `own` works in the run's folder, and any other one in a folder of its own."""
        home = self.desk.folder
        folder = home if name == "own" else home / name
        folder.mkdir(exist_ok=True)
        options = ("--key", home / "keys/join.key", "--name", name, "--threads", 1, "--wait")
        code = ("--root", home, "--allow", "*") if name == "own" else ("--accept-code",)
        self.desk.folder = folder
        try:
            return self.desk.start("join", self.endpoint, *options, *code)
        finally:
            self.desk.folder = home

    def leave_after(self, agent, num_steps):
        self.desk.await_event(lambda e: e["kind"] == "progress" and e["steps"] >= num_steps)
        agent.terminate()
        assert agent.wait() == EXIT_TERMINATED

    def logged(self, kind):
        return [event for event in self.desk.events() if event["kind"] == kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "name", "error"),
    [
        (PLAIN, "own", ""),
        (NO_STEP, "other", ""),
        (f"{NO_STEP}exit(7)", "other", "with 7"),
        (f"{PLAIN}import os; os._exit(0)", "other", ""),
    ],
    ids=["plain", "no step", "exit code", "os._exit"],
)
def test_any_script_runs_to_its_end(desk, text, name, error):
    moves = Moves(desk)
    run = moves.start_script(text)
    moves.join(name)
    end = desk.finish(run)
    assert (end.code, error in end.err) == (bool(error), True), end.err
    assert (desk.folder / "out.txt").read_text() == "x" * 200
    assert not moves.logged("warning")
    # A short script may end before the first progress is logged.
    assert not any(each["can_resume"] for each in moves.logged("progress"))
    assert not moves.logged("stopped")[-1]["resumable"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "stops_run"),
    [("auto", True), ("auto", False), ("real-ranks", True), ("real-ranks", False)],
)
def test_an_interrupted_script_writes_the_files_of_an_uninterrupted_one(desk, mode, stops_run):
    moves = Moves(desk)
    (desk.folder / "small.py").write_text(LOGGING)
    words = f"--script-mode={mode}", "small.py"
    run = moves.start(*words)
    agent = moves.join("other")
    desk.await_event(lambda event: event["kind"] == "progress" and event["steps"] > 2)
    (run if stops_run else agent).terminate()
    desk.finish(agent)
    assert not [*desk.folder.rglob("end.txt")]
    if stops_run:
        assert desk.finish(run).code == 130
        run = moves.start("--continue", *words)
    moves.join("own")
    end = desk.finish(run)
    assert end.code == 0, end.err
    for name in ("appended.txt", "open.txt"):
        assert (desk.folder / name).read_text().split() == [*map(str, range(40))]
    assert (desk.folder / "end.txt").read_text().split() == ["closing", "finally", "atexit"]


@pytest.mark.slow
@pytest.mark.parametrize("epochs", ["range", "me.epochs"])
def test_an_interrupted_script_keeps_its_variables_and_its_folder(desk, tmp_path_factory, epochs):
    moves = Moves(desk)
    run = moves.start_script(STATEFUL.replace("EPOCHS", epochs))
    moves.leave_after(moves.join("other"), 22)
    agent = moves.join("own")
    end = desk.finish(run)
    assert end.code == 0, end.err
    desk.finish(agent)
    direct = tmp_path_factory.mktemp("direct")
    subprocess.run([sys.executable, desk.folder / "small.py"], cwd=direct, check=True)
    (folder,) = desk.folder.glob("exp1/*")
    expected = {path.name: path.read_text() for path in direct.glob("exp1/*/*")}
    assert {path.name: path.read_text() for path in folder.iterdir()} == expected
    assert not [each for each in moves.logged("warning") if "resume" in each["text"]]


@pytest.mark.smoke
def test_the_files_of_a_script_that_moves_end_in_one_folder(desk):
    moves = Moves(desk)
    run = moves.start_script(SHARED)
    moves.leave_after(moves.join("other"), 6)
    moves.join("own")
    end = desk.finish(run)
    assert end.code == 0, end.err
    assert {path.name for path in desk.folder.glob("*.pt")} == {f"epoch{n}.pt" for n in range(40)}
    assert not moves.logged("error")
    assert not [*desk.folder.rglob("set-aside")]


@pytest.mark.slow
def test_minutes_add_up_across_parking_and_a_resume(desk):
    moves = Moves(desk)
    job = desk.job(until={"minutes": 0.15})
    run = moves.start(job)
    moves.leave_after(moves.join("own"), 1)
    send_request(desk.runs / "small", "stop")
    assert desk.finish(run).code == 130
    before_s = moves.logged("progress")[-1]["trained_s"]
    run = moves.start(job, "--continue")
    moves.join("own")
    assert desk.finish(run).code == 0
    last = moves.logged("progress")[-1]
    assert last["trained_s"] >= 9
    assert 0 < last["trained_s"] - last["elapsed_s"] <= before_s + 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("is_script", [False, True], ids=["task", "script"])
def test_a_run_that_was_stopped_at_its_last_step_finishes(desk, is_script):
    moves = Moves(desk)
    (desk.folder / "small.py").write_text(SHARED)
    path = "small.py" if is_script else desk.job(until={"minutes": 10})
    run = moves.start(path)
    moves.join("own")
    desk.await_event(lambda event: event["kind"] == "progress" and event["steps"] > 2)
    run.terminate()
    assert desk.finish(run).code == 130
    num_steps = moves.logged("summary")[-1]["steps"]
    run = moves.start("--continue", "--set", f"until.steps={num_steps}", path)
    moves.join("own")
    end = desk.finish(run)
    assert end.code == 0, end.err
    assert moves.logged("summary")[-1]["steps"] == num_steps
