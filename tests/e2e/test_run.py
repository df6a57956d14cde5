"""Scripts with their own training loop, on real agents."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from coterie.runs.log.audit import audit

pytestmark = [pytest.mark.processes, pytest.mark.slow]

EXAMPLE = Path(__file__).parents[2] / "examples" / "04_own_loop.py"

# Without a seed: agents begin with the same weights all the same.
SCRIPT = """
import sys

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import coterie
import shop

me = coterie.join()
model = shop.net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
loader = DataLoader(shop.from_disk(512, 1.0), batch_size=64, shuffle=True)
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in me.epochs(int(sys.argv[1])):
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    me.print("pass", epoch)
"""


def test_each_sample_is_learned_once_although_an_agent_is_killed(
    desk: Any,
) -> None:
    (desk.folder / "small.py").write_text(SCRIPT)
    words = ("--agents", 3, "--strategy", "all-reduce", "--set", "deterministic=true")
    process = desk.start("run", *words, "--runs", desk.runs, "--json", "small.py", 1000)
    desk.await_event(lambda event: event["kind"] == "committed")
    desk.agent("agent-1").send_signal(signal.SIGKILL)
    back = desk.await_event(
        lambda event: (
            event["kind"] == "agent"
            and (event["member"], event["state"]) == ("agent-1", "rejoined")
        )
    )
    desk.await_event(lambda event: event["kind"] == "committed" and event["seq"] > back["seq"])
    process.send_signal(signal.SIGINT)
    finished = desk.finish(process)
    assert finished.code == 130, finished.err
    summary = finished.answer
    assert (summary["samples_lost"], summary["samples_repeated"]) == (0, 0)
    assert (summary["kills_survived"], summary["rejoined"]) == (1, 1)
    assert set(summary["shares"]) == {"agent-0", "agent-1", "agent-2"}
    assert not [e for e in desk.events() if e["kind"] == "disagreement"]
    assert not desk.await_empty()

    first = int(summary["epochs"])  # the pass that was under way
    words = ("--agents", 2, "--resume", *words[2:])
    resumed = desk.run("run", *words, "--runs", desk.runs, "--json", "small.py", first + 2)
    assert resumed.code == 0, resumed.err
    assert resumed.answer["steps"] > summary["steps"]
    assert resumed.answer["epochs"] == first + 2
    printed = [event["text"] for event in desk.events() if event["kind"] == "said"]
    assert printed[-2:] == [f"pass {first}", f"pass {first + 1}"]


def test_the_example_ends_where_its_loop_does(desk: Any) -> None:
    words = ("--agents", 2, "--strategy", "local-sgd(4)", "--name", "small")
    # After a replan, neither plan would have enough of the six rounds for an outcome.
    words += ("--set", "deterministic=true")
    finished = desk.run("run", *words, "--runs", desk.runs, "--json", EXAMPLE, "--epochs", 2)
    assert finished.code == 0, finished.err
    assert finished.answer["epochs"] == 2
    assert not audit(desk.events()).num_lost
    printed = [event["text"] for event in desk.events() if event["kind"] == "said"]
    assert [text.split(":")[0] for text in printed] == ["epoch 0", "epoch 1"]
    decisions = desk.run("explain", "small", "--json", "--runs", desk.runs).answer["decisions"]
    outcomes = [decision["outcome"] for decision in decisions if decision["outcome"]]
    assert outcomes
    assert all(each["predicted_round_s"] > 0 and each["achieved_round_s"] > 0 for each in outcomes)


SAVING_SCRIPT = """
import torch
from torch.utils.data import DataLoader, TensorDataset, random_split

import coterie

me = coterie.join()
order = torch.tensor([int(word) for word in {str(number) for number in range(30)}])
inputs = torch.randn(30, 4)[order]
train, _ = random_split(TensorDataset(inputs, inputs.sum(1, keepdim=True)), [24, 6])
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = me.prepare(model, optimizer, DataLoader(train, batch_size=24))
for epoch in range(10):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
torch.save(model.state_dict(), "model.pt")
torch.save(model.state_dict(), f"{me.name}.pt")
"""


def test_an_unseeded_script_saves_the_trained_weights_whichever_agents_auto_uses(desk: Any) -> None:
    (desk.folder / "small.py").write_text(SAVING_SCRIPT)
    finished = desk.run("run", "--agents", 2, "--runs", desk.runs, "--json", "small.py")
    assert finished.code == 0, finished.err
    final = load_file(desk.runs / "small" / "checkpoints" / "step-10" / "model.safetensors")
    for path in {desk.folder / "model.pt", *desk.folder.glob("agent-*.pt")}:
        torch.testing.assert_close(dict(torch.load(path)), final)


BACKGROUND_SAVES = """
import atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor

class Wrapper(torch.nn.Sequential):
    pass

def save(name):
    time.sleep(0.5)
    if me.is_first and not me.should_stop:
        me.print("saving")
        torch.save(Wrapper(model), name + sys.argv[1])

threading.Thread(target=save, args=["thread"]).start()
pool = ThreadPoolExecutor()
pool.submit(save, "pool")
atexit.register(save, "atexit")
atexit.register(lambda: 1 / 0)
"""


@pytest.mark.parametrize("end", ["", "sys.exit()", "raise KeyError"])
def test_the_threads_and_exit_handlers_of_a_script_finish_saving(desk, end):
    (desk.folder / "small.py").write_text(SAVING_SCRIPT + BACKGROUND_SAVES + end)
    finished = desk.run("run", "--agents", 2, "--runs", desk.runs, "small.py", ".late")
    assert finished.code == int("raise" in end), finished.err
    saved = {path.stem for path in desk.folder.glob("*.late") if b"Wrapper" in path.read_bytes()}
    assert saved == {"thread", "pool", "atexit"}
    assert "A thread or an exit handler" in str(desk.events())


EDITING = """
import sys, torch, coterie
from torch.utils.data import DataLoader, TensorDataset
me = coterie.join()
model = torch.nn.Linear(2, 1)
loader = DataLoader(TensorDataset(torch.randn(64, 2)), 8)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
torch.save(model.state_dict(), "before.pt")
if sys.argv[1] == "hook":
    model.weight.register_hook(lambda _: model.weight.detach().clone())
for epoch in range(2):
    for (rows,) in loader:
        optimizer.zero_grad()
        (model(rows) - 5).square().mean().backward()
        if sys.argv[1] == "edit":
            model.weight.grad.copy_(model.weight.detach())
        optimizer.step()
torch.save(model.state_dict(), "after.pt")
"""


@pytest.mark.parametrize("manner", ["hook", "edit"])
def test_with_named_local_steps_each_agent_edits_its_own_gradient(desk: Any, manner: str) -> None:
    (desk.folder / "small.py").write_text(EDITING)
    words = ("--agents", 2, "--strategy", "local-sgd(4)", "--set", "agents.use_all=true")
    finished = desk.run("run", *words, "--runs", desk.runs, "small.py", manner)
    assert finished.code == 0, finished.err
    before, after = (torch.load(desk.folder / name) for name in ("before.pt", "after.pt"))
    torch.testing.assert_close(after["weight"], 0.9**16 * before["weight"])  # pure weight decay
    assert after["bias"].item() == pytest.approx(5, abs=0.7)
