"""A language model gets the fused AdamW, and keeps it when it loads an earlier state."""

import copy

import pytest
import torch
from torch import nn

from coterie.config.job import parse_job
from coterie.model_split import Training
from coterie.split.training.schedule import HyperparameterSchedule
from coterie.split.training.task import optimizer_factory
from coterie.tasks.hooks import Progress
from coterie.training.optimizer_choice import with_optimizer
from coterie.training.optimizer_state import load_optimizer_state, optimizer_state
from coterie.types import Layout

WORK = Training(64, 32, 2, trains_all=True)


def job_with(call="torch.optim:AdamW", **arguments):
    task = {"kind": "language_model", "model": "base", "train": "data.jsonl", "lora": None}
    optimizer = {"call": call, "with": arguments}
    return parse_job(
        {"name": "tuned", "task": task, "optimizer": optimizer, "batch": 2, "until": {"steps": 1}}
    )


@pytest.mark.parametrize(
    ("job", "is_fused"),
    [
        (job_with(lr=0.1), True),
        (job_with(fused=False), False),
        (job_with(foreach=True), False),
        (job_with("torch.optim:Adamax"), False),
    ],
)
def test_adamw_is_fused_unless_the_job_names_an_implementation(job, is_fused):
    optimizer = optimizer_factory(job)([nn.Parameter(torch.ones(1))])
    assert (
        bool(optimizer.defaults.get("fused"))
        == with_optimizer(WORK, job).is_optimizer_fused
        == is_fused
    )


def test_a_state_that_was_not_fused_continues_fused():
    weights = [nn.Parameter(torch.ones(8)) for _ in range(2)]
    plain = optimizer_factory(job_with(fused=False))(weights[:1])
    fused = optimizer_factory(job_with())(weights[1:])
    weights[0].grad = torch.arange(8.0)
    plain.step()
    weights[1].data.copy_(weights[0])
    state = copy.deepcopy(optimizer_state(plain, None, Progress()))
    load_optimizer_state(state, fused, None, Progress())
    for weight, optimizer in zip(weights, (plain, fused), strict=True):
        weight.grad = torch.ones(8)
        optimizer.step()
    assert fused.param_groups[0]["fused"]
    torch.testing.assert_close(*weights)


def test_a_split_run_that_was_not_fused_continues_fused():
    layout = Layout(("weight",), ((4,),))
    schedule = HyperparameterSchedule(job_with(), layout)
    schedule.resume(HyperparameterSchedule(job_with(fused=False), layout).state(), 0)
    assert schedule.optimizer.param_groups[0]["fused"]
