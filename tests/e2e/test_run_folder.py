"""A run folder has one writer at a time, and keeps the best weights whoever dies."""

from __future__ import annotations

import signal
from typing import Any

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
import os, signal
import torch
from torch.utils.data import DataLoader
import coterie, shop

me = coterie.join()
model = shop.net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
model, optimizer, loader = me.prepare(model, optimizer, DataLoader(shop.from_disk(), 64))
SCORES = [0.5, 0.946, 0.7, 0.944]
for number in me.epochs(4):
    for inputs, targets in loader:
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    scheduler.step()
    if me.is_first:
        print("pass", number)
        me.score(accuracy=SCORES[number])
        if number == 2 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_second_command_is_refused_and_told_how_to_join(desk: Any) -> None:
    path = desk.job(until={"minutes": 5})
    first = desk.start("train", path, "--runs", desk.runs, "--json")
    desk.await_event(lambda event: event["kind"] == "decision")
    second = desk.train(path, "--resume-from", desk.runs / "small")
    assert second.code == 2
    assert f"(process {first.pid}, since" in second.err
    assert "To join that run, use `coterie join 127.0.0.1:" in second.err
    first.send_signal(signal.SIGINT)
    assert desk.finish(first).code == 130
    assert desk.train(path, "--resume", "--set", "until={epochs: 1}").code == 0


def test_a_killed_first_agent_leaves_the_best_weights(desk: Any) -> None:
    (desk.folder / "train.py").write_text(LOOP)
    done = desk.run("run", "--agents", 2, "--strategy", "all-reduce", "--json", "train.py")
    assert done.code == 0, done.err
    (best,) = done.answer["best"]
    assert (best["metric"], best["value"]) == ("accuracy", 0.946)
    assert (desk.folder / "killed").exists()
