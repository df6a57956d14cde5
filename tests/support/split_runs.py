"""A small split run for real processes, which is slow until a test has injected its failure."""

import os
import time

import psutil
import yaml

import coterie
from coterie.config.job import load_job
from coterie.launch.start.choose_trainer import launch
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read

NUM_STEPS, TIMEOUT_S = 120, 300.0
CODE = """
import os, time, torch
from torch import nn

def model():
    blocks = [nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(3)]
    return nn.Sequential(*blocks, nn.Linear(8, 2))

class Points:
    def __init__(self, brake=""):
        self.brake = brake
        self.inputs = torch.randn(160, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        time.sleep(0.1 * os.path.exists(self.brake))
        return self.inputs[index], (self.inputs[index, 0] > 0).long()

def accuracy(predictions, targets):
    return (predictions.argmax(1) == targets).float().mean()
"""


def write_job(folder, **keys):
    """Write a job of two stages. Its steps are slow while the file `brake` exists beside it."""
    module = f"points_{os.urandom(4).hex()}"  # Several tests import their copy into one process.
    (folder / f"{module}.py").write_text(CODE)
    task = {
        "model": f"{module}:model",
        "train": {"call": f"{module}:Points", "with": {"brake": str(folder / "brake")}},
        "test": f"{module}:Points",
        "metrics": {"accuracy": f"{module}:accuracy"},
    }
    job = {
        "name": "run",
        "task": {**task, "blocks": ".", "stages": 2},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.02, "momentum": 0.9}},
        "scheduler": {"call": "torch.optim.lr_scheduler:ExponentialLR", "with": {"gamma": 0.5}},
        "batch": 4,
        "until": {"steps": NUM_STEPS},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job | keys))
    return folder / "job.yaml"


def await_event(run, command, kind, after=-1):
    """Return the first event of a kind whose number is above `after`."""
    log, deadline_s = run / "events.jsonl", time.monotonic() + TIMEOUT_S
    while True:
        is_over = command.process.poll() is not None or time.monotonic() > deadline_s
        for event in read(log) if log.exists() else ():
            if event["kind"] == kind and event["seq"] > after:
                return event
        assert not is_over, f"No {kind} event was logged:\n{command.output}"
        time.sleep(0.1)


def kill_coordinator(launcher_pid):
    children = psutil.Process(launcher_pid).children()
    running = (child for child in children if child.status() != psutil.STATUS_ZOMBIE)
    next(
        child for child in running if "coterie.launch.processes.split_process" in child.cmdline()
    ).kill()


def check_undisturbed(run, job_file):
    """Compare a run with one on a single device, and return the largest difference of a weight."""
    whole = ["task.blocks=null", "task.stages=null", "agents=1", "engine={kind: local}"]
    expected = launch(load_job(job_file, whole), job_file.parent / "whole", None, lambda _: None)
    wanted = coterie.load(expected.folder, step=NUM_STEPS)
    weights = {name: tensor.clone() for name, tensor in wanted.state_dict().items()}
    found = coterie.load(run, step=NUM_STEPS, model=wanted).state_dict()
    difference = max(float((found[name] - weights[name]).abs().max()) for name in weights)
    audited = audit(read(run / "events.jsonl"))
    assert (audited.epochs, audited.is_exact) == ((0, 1, 2), True)
    assert difference < 1e-5
    return difference
