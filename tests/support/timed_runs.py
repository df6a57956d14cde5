"""A job for which `auto` needs timed rounds, and the checks of such a run with real processes."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import yaml
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support.desk import JOB, TASK

NUM_EPOCHS = 10
# As on a GPU that a batch does not fill, a smaller batch saves no time.
PACED = """

class Paced(nn.Linear):
    def __init__(self):
        super().__init__(8, 4)

    def forward(self, inputs):
        time.sleep(0.04 * self.training)
        return super().forward(inputs)
"""


def write_long_job(folder: Path, **changes) -> Path:
    """Write a job of 2,000 steps that leaves the strategy and the agents to Coterie."""
    train = {"call": "shop:samples", "with": {"num": 200 * 16}}
    job = {key: value for key, value in JOB.items() if key not in ("strategy", "agents")}
    job |= {"task": JOB["task"] | {"model": "shop:Paced", "train": train}, "batch": 16}
    job |= {"until": {"epochs": NUM_EPOCHS}, **changes}
    (folder / "shop.py").write_text(TASK + PACED)
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    return folder / "job.yaml"


def delivered_loss(folder: Path) -> float:
    """Evaluate the long job's best weights with plain PyTorch."""
    code = runpy.run_path(str(folder / "shop.py"))
    model = code["Paced"]().eval()
    model.load_state_dict(load_file(folder / "runs/small/best.safetensors"))
    inputs, targets = code["samples"]().tensors
    return cross_entropy(model(inputs), targets).item()


def check_timed_run(run: Path, test_loss: float, num_epochs: int = NUM_EPOCHS) -> None:
    """Check a run's log, and compare its printed score with that of the delivered model."""
    events = read(run / "events.jsonl")
    plans = []
    timed_agents = set()
    for event in events:
        if event["kind"] == "decision":
            plans.append(event["chosen"]["strategy"])
        elif event["kind"] == "committed" and "Timed(" in plans[-1]:
            timed_agents.update(event["leases"])
    assert len(timed_agents) > 1, plans
    counts = audit(events)
    assert (counts.is_exact, len(counts.epochs)) == (True, num_epochs)
    (summary,) = (event for event in events if event["kind"] == "summary")
    assert "metrics_step" not in summary
    printed = summary["best"][0]["metrics"]["test_loss"]
    assert test_loss == pytest.approx(printed, rel=1e-5)
