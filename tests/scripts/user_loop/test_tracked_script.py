"""What a script that runs alone logs for its trackers."""

import sys
from pathlib import Path

import pytest
import torch

import coterie
from coterie.monitor.settings import read_settings
from coterie.runs.log.event_log import read
from coterie.scripts.user_loop import tracked_script
from tests.support.tracked_runs import logged_losses

FOLDER = Path("runs/loop")


@pytest.fixture(autouse=True)
def without_processes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["loop.py", "--width", "4"])
    monkeypatch.setattr(tracked_script.TrackerProcesses, "start", lambda *_: None)
    with tracked_script.open_run:
        yield


def loop(track="tensorboard"):
    model, me = torch.nn.Linear(4, 1), coterie.join(track=track)
    things = model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.eye(4))
    model, sgd, loader = me.prepare(*things, accumulate=2)
    for number, batch in enumerate(loader):
        model(batch).sum().backward()
        me.report_loss(number / 10)
        sgd.step()
        sgd.zero_grad()


def test_steps_told_losses_and_settings_are_logged_until_the_next_loop():
    loop()
    loop(track=())
    assert logged_losses(FOLDER) == [(1, 0.1), (2, 0.3)]
    assert read(FOLDER / "events.jsonl")[-1]["ok"]
    assert read_settings(FOLDER).items() >= {("batch", 2), ("script.args.width", "4")}


def test_an_exception_is_logged(monkeypatch):
    loop()
    monkeypatch.setattr(sys, "last_value", KeyError("x"), raising=False)
    tracked_script.open_run.close()
    *_, error, stopped = read(FOLDER / "events.jsonl")
    assert (error["text"], stopped["ok"]) == ("The script raised KeyError: 'x'", False)


def test_a_run_without_its_final_weights_has_failed():
    loop()
    (FOLDER / "final.safetensors").mkdir()
    tracked_script.open_run.close()
    *_, error, stopped = read(FOLDER / "events.jsonl")
    assert ("could not be written" in error["text"], stopped["ok"]) == (True, False)
