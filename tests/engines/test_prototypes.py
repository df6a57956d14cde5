"""Prototype tasks train with any strategy and can be resumed."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.job import load_job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.launch.train import train
from coterie.runs.log.audit import audit
from coterie.tasks import MultiTask, Prototypes, Supervised, from_spec
from coterie.training.learner import LearnerSetup
from tests.engines.conftest import BATCH, INPUTS, NUM_TRAIN, job, world

LABELS = torch.arange(NUM_TRAIN) % 4


def samples() -> TensorDataset:
    return TensorDataset(INPUTS + nn.functional.one_hot(LABELS, INPUTS.shape[1]), LABELS)


trunk = functools.partial(nn.Linear, in_features=4, out_features=3)
ONE = Prototypes("few", trunk, samples, samples, ways=3)
MANY = MultiTask(
    "many",
    trunk,
    [
        Prototypes("few", nn.Identity, samples, samples, ways=3),
        Supervised(
            "plain", functools.partial(nn.Linear, in_features=3, out_features=4), samples, samples
        ),
    ],
)


def adam(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.02)


def played(strategy: str, faults: Sequence[Fault]) -> Any:
    with torch.random.fork_rng(devices=[]):
        return Simulation(job(strategy, 2.0), LearnerSetup(ONE, adam), world(), faults).run(
            limit_s=60.0
        )


@pytest.mark.parametrize("strategy", ["all-reduce", "diloco-int8(4)", "gossip(2)"])
def test_a_death_loses_no_sample_with_any_strategy(strategy: str) -> None:
    outcome = played(strategy, [Fault("b", 1.0)])
    assert [event for event in outcome.events if event["kind"] == "error"] == []
    lost = [e for e in outcome.events if e["kind"] == "agent" and e["state"] == "lost"]
    assert [event["member"] for event in lost] == ["b"]
    assert audit([{"kind": "run", "num_train": NUM_TRAIN}, *outcome.events]).is_exact


@pytest.mark.parametrize("task", [ONE, MANY], ids=["one", "many"])
def test_a_run_has_a_job_file_and_resumes_exactly(task: Any, tmp_path: Path) -> None:
    def run(folder: str, steps: int, **options: Any) -> Any:
        where = {"runs": tmp_path / folder, "show": lambda event: None, **options}
        return train(task, adam, BATCH, {"steps": steps}, **where)  # type: ignore[arg-type]

    first, whole = run("parts", 5), run("whole", 9)
    then = run("parts", 9, resume=first.folder)
    assert then.summary["metrics"] == whole.summary["metrics"]
    written = load_job(whole.folder / "job.yaml")
    made = from_spec("again", written.task, str(Path(__file__).parents[2]))
    assert type(made) is type(task)
    assert made.score(made.build()).keys() == whole.summary["metrics"].keys()
