"""A checkpoint lists exactly those samples as remaining that its weights were not trained on."""

from __future__ import annotations

import functools

import pytest
import torch
from safetensors.torch import load

from coterie.leases import count_positions
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.log.audit import audit
from tests.support.simulate import simulate
from tests.support.timed_rounds import (
    TIMED,
    Counter,
    competing,
    counting,
    of_kind,
    timed_job,
    world,
)

WITH_SERVER = (
    *("parameter-server", "parameter-server(2)"),
    *("asynchronous(2)", "decoupled-diloco(4, 1, 2)"),
)


def saving_job(strategy):
    return timed_job(strategy=strategy, until={"epochs": 1}, checkpoint_every_s=0.5)


@functools.cache
def trained(strategy):
    return simulate(saving_job(strategy), counting(), world(), competing(1))


def assert_remaining_samples_are_untrained(result):
    assert len(result.checkpoints) > 2
    for saved in result.checkpoints:
        counts = load(bytes(saved.files["model.safetensors"]))["counts"]
        assert count_positions(saved.meta["free"].get("0", ())) == (counts == 0).sum()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", WITH_SERVER)
def test_samples_that_a_round_did_not_wait_for_remain(strategy):
    assert_remaining_samples_are_untrained(trained(strategy))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(2)", TIMED])
def test_samples_of_a_skipped_contribution_remain(strategy, monkeypatch):
    forward, calls = Counter.forward, []

    def sometimes_nan(model, indices):
        calls.append(indices)
        is_bad = model.training and len(calls) < 150 and len(calls) % 19 == 0
        return forward(model, indices) * (torch.nan if is_bad else 1)

    monkeypatch.setattr(Counter, "forward", sometimes_nan)
    given = saving_job(strategy).model_copy(update={"checkpoint_every_s": 0.01})
    result = simulate(given, counting(), world())
    assert of_kind(result, "offence")
    assert_remaining_samples_are_untrained(result)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", WITH_SERVER)
@pytest.mark.parametrize("index", [-3, -2])
def test_the_audit_is_exact_if_a_run_is_killed_right_after_a_checkpoint(strategy, index):
    first = trained(strategy)
    saved = first.checkpoints[index]
    logged = first.events[: first.events.index(of_kind(first, "checkpoint")[index])]
    resume = ResumeState(saved.files, saved.meta)
    second = simulate(saving_job(strategy), counting(), world(), (), resume)
    found = audit([*logged, {"kind": "run", "resumed_round": saved.meta["round"]}, *second.events])
    assert found.epochs == (0,)
    assert found.is_exact
