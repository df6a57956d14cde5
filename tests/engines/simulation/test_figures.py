"""The figures of simulated runs agree with independent computations."""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.monitor.screen import efficiency
from coterie.rounds.agents.group.round_state import PendingReport
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.support.simulate import simulate

NUM_TRAIN, BATCH = 60, 6
NAMES = "abc"


def zero_model() -> nn.Module:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def run(until, strategy="all-reduce", lr=0.01, per_sample_s=0.02, faults=(), resume=None, **keys):
    """Fit y = x on three agents. With a learning rate of 0.5, one step finds the optimum."""
    ones = TensorDataset(torch.ones(NUM_TRAIN, 1), torch.ones(NUM_TRAIN, 1))
    task = Supervised("t", zero_model, ones, ones, loss=nn.functional.mse_loss)
    setup = LearnerSetup(task, lambda parameters: torch.optim.SGD(parameters, lr=lr))
    parts = {part: f"m:{part}" for part in ("model", "train", "test")}
    keys |= {"batch": BATCH, "until": until, "strategy": strategy}
    job = Job(name="s", task=parts, optimizer="torch.optim:SGD", **keys)
    times_s = per_sample_s if isinstance(per_sample_s, tuple) else (per_sample_s,) * len(NAMES)
    devices = tuple(Device(n, 0.01, s, 10**6) for n, s in zip(NAMES, times_s, strict=True))
    links = tuple(Link(a, b, 1e-5, 1e9) for a, b in ("ab", "ac", "bc"))
    return simulate(job, setup, World(devices, links, BATCH, NUM_TRAIN), faults, resume)


def events_of(result, kind):
    return [event for event in result.events if event["kind"] == kind]


def test_the_loss_is_that_of_the_latest_steps():
    progress = events_of(run({"steps": 6}, lr=0.5, per_sample_s=0.5), "progress")
    losses = {event["steps"]: event["loss"] for event in progress if event["steps"]}
    assert losses.pop(1) == 1.0
    assert losses == dict.fromkeys(range(2, 7), 0.0)


def test_the_loss_of_an_epoch_contains_only_its_own_samples(monkeypatch):
    work_by_round, add_round = defaultdict(list), PendingReport.add_round

    def record(report, work, cohort):
        work_by_round[work.round].append(work)
        add_round(report, work, cohort)

    monkeypatch.setattr(PendingReport, "add_round", record)
    result = run({"epochs": 4}, "local-sgd(4)", per_sample_s=0.005, score_every=10)
    expected = [0.0] * 4
    for event in events_of(result, "committed"):
        loss_sum = sum(work.loss_sum for work in work_by_round[event["last_round"]])
        expected[event["data_epoch"]] += loss_sum / NUM_TRAIN
    assert [event["loss"] for event in events_of(result, "epoch")] == pytest.approx(expected)


def test_an_epoch_is_logged_at_its_last_step():
    result = run({"epochs": 4}, per_sample_s=0.005, score_every=10)
    assert [event["steps"] for event in events_of(result, "epoch")] == [10, 20, 30, 40]


@pytest.mark.slow
def test_the_time_left_after_a_resume_is_the_time_that_the_run_then_takes():
    saved = run({"steps": 100}).checkpoints[-1]
    result = run({"steps": 200}, resume=ResumeState(saved.files, saved.meta))
    progress = events_of(result, "progress")
    early = [event for event in progress if 120 <= event["steps"] <= 160]
    ratios = [event["eta_s"] / (progress[-1]["time_s"] - event["time_s"]) for event in early]
    assert fmean(ratios) == pytest.approx(1.0, abs=0.15)


@pytest.mark.slow
def test_equal_agents_are_as_fast_as_with_equal_shares():
    """Evaluations take a third of this run, and none of the baseline."""
    result = run({"epochs": 20}, per_sample_s=0.04, baselines=["equal"])
    assert result.summary["vs_equal"] == pytest.approx(1.0, abs=0.03)


@pytest.mark.slow
def test_the_predicted_gain_over_equal_shares_does_not_depend_on_the_measured_speed():
    slowdowns = [Fault(name, 4.0, kind="slow", factor=3.0) for name in NAMES]
    progress = events_of(run({"epochs": 12}, faults=slowdowns), "progress")
    texts = {text for e in progress for text in efficiency(e) if "equal" in text}
    assert texts == {"1.00x the speed of equal batch sizes (predicted)"}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(4)"])
def test_a_kill_between_two_rounds_has_a_pause_without_the_baselines_time(strategy):
    job = {"until": {"epochs": 12}, "strategy": strategy, "baselines": ["solo"]}
    solo = events_of(run(**job), "window")[1]
    result = run(**job, faults=[Fault("b", solo["time_s"] - solo["seconds"] / 2)])
    assert sorted(event["member"] for event in events_of(result, "pause")) == ["a", "c"]
    assert 0 < result.summary["pause_s"] < 0.1


def test_the_seconds_of_a_run_include_those_before_a_restart_of_its_coordinator():
    result = run({"epochs": 6}, per_sample_s=0.2, faults=[Fault("", 30.0, 0.1, "coordinator")])
    assert result.summary["seconds"] == pytest.approx(result.seconds, rel=0.25)


@pytest.mark.slow
def test_the_absence_of_an_agent_that_returns_is_no_pause_of_the_run():
    result = run({"epochs": 8}, per_sample_s=0.2, faults=[Fault("b", 12.0, 15.0, "stop")])
    assert result.summary["rejoined"] == 1
    assert sorted(event["member"] for event in events_of(result, "pause")) == ["a", "c"]
    assert result.summary["pause_s"] < 10.0


@pytest.mark.slow
def test_the_usual_wait_for_a_slow_agent_is_no_pause_in_a_round_that_was_never_timed():
    job = {"until": {"epochs": 12}, "strategy": "local-sgd(5)", "per_sample_s": (0.05, 0.1, 0.2)}
    solo = events_of(run(**job, baselines=["solo", "equal"]), "window")[2]
    kill = Fault("b", solo["time_s"] + 1.5)  # in the first round with equal shares
    result = run(**job, baselines=["solo", "equal"], faults=[kill])
    assert result.summary["pause_s"] < 0.1
