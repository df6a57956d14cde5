"""Snapshots and rebalancing run beside training, and do not change its result."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
import torch

from coterie.cluster.workers.connected import StageFailed
from coterie.errors import CheckpointError
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.recorder import RunRecorder
from coterie.split.planning.stage_costs import StageCosts
from coterie.split.run.loop import SplitLoop
from coterie.split.training import placement
from coterie.split.training.calls import RemoteStage
from coterie.split.training.own_model import SplitOwnModel
from coterie.split.training.step_times import StepTimes
from coterie.training.sharded_state import ShardedState, trained_tensors
from tests.split.threads import use_threads
from tests.support.own_model_runs import POINTS, events_of, train

SPLIT, NUM_STEPS = {**POINTS, "blocks": ".", "stages": 2}, 7
DECAY = {"call": "torch.optim.lr_scheduler:ExponentialLR", "with": {"gamma": 0.8}, "every": "step"}
KEYS = {"batch": 2, "until": {"steps": NUM_STEPS}, "scheduler": DECAY, "score_every": 100}


@pytest.fixture(scope="module")
def assert_undisturbed(tmp_path_factory):
    def weights(result):
        tensors = trained_tensors(result.folder, NUM_STEPS)
        return {name: tensors.read(name) for name in tensors.index}

    def check(result):
        torch.testing.assert_close(weights(result), expected)
        counts = audit(StoredEvents(result.folder / "events.jsonl"))
        assert (counts.num_lost, counts.num_repeated) == (0, 0)

    expected = weights(train(tmp_path_factory.mktemp("whole"), POINTS, **KEYS))
    return check


@pytest.fixture
def threads(monkeypatch):
    monkeypatch.setattr("gc.collect", lambda: None)
    return use_threads(monkeypatch)


@pytest.fixture(params=[True, False], ids=["copied", "in place"])
def slow_checkpoint(threads, monkeypatch, request):
    """Begin a checkpoint after step 1, which is read as late as possible and ends by step 4."""
    copies, call, stage, step = request.param, RemoteStage.call, StageCosts.stage, SplitLoop._step
    awaited, count = ("step", 6) if copies else ("gradient_norm", 4)

    async def call_late(stage, name, *arguments, **options):
        async with asyncio.timeout(60):
            while name == "read" and threads.counts[awaited] < count:
                await asyncio.sleep(0.001)
        return await call(stage, name, *arguments, **options)

    async def step_after_snapshot(loop, indices):
        if loop._record.num_steps == 3 and loop._learner._background:
            await asyncio.wait([loop._learner._background[1]])
        await step(loop, indices)

    due = iter([True])
    monkeypatch.setattr(RunRecorder, "is_checkpoint_due", lambda run: next(due, False))
    monkeypatch.setattr(RemoteStage, "call", call_late)
    monkeypatch.setattr(SplitLoop, "_step", step_after_snapshot)
    monkeypatch.setattr(StageCosts, "stage", lambda *a: replace(stage(*a), copies_state=copies))


@pytest.mark.slow
def test_a_checkpoint_holds_the_step_at_which_it_began(
    slow_checkpoint, assert_undisturbed, tmp_path
):
    first = train(tmp_path, SPLIT, **KEYS | {"until": {"steps": 4}})
    assert_undisturbed(train(tmp_path, SPLIT, first.folder / "checkpoints/step-1", **KEYS))


@pytest.mark.slow
@pytest.mark.parametrize(
    "moment", [("hold_state", 2), ("read", 2), ("release_state", 2), ("step", 4), ("step", 10)]
)
def test_a_loss_at_any_moment_of_a_snapshot_changes_nothing(
    threads, slow_checkpoint, assert_undisturbed, tmp_path, moment
):
    threads.faults[moment] = threads.add
    assert_undisturbed(result := train(tmp_path, SPLIT, **KEYS))
    assert result.summary["kills_survived"] == 1


@pytest.mark.slow
def test_a_full_disk_only_warns(
    threads, slow_checkpoint, assert_undisturbed, tmp_path, monkeypatch
):
    def add_weight(*arguments, add=ShardedState.add_weight):
        if threads.counts["step"] < 10:
            raise CheckpointError("The disk is full.")
        add(*arguments)

    monkeypatch.setattr(ShardedState, "add_weight", add_weight)
    threads.faults["step", 10] = threads.add
    assert_undisturbed(result := train(tmp_path, SPLIT, **KEYS))
    assert "The disk is full." in [each["text"] for each in events_of(result, "warning")]


@pytest.fixture
def unbalanced(threads, monkeypatch):
    """Report steps of a minute, nearly all of which the stage with more blocks takes."""

    def add_step(times, seconds, add=StepTimes.add_step):
        assert all(stage.passes_s for stage in times._stages)
        stages = sorted(times._stages, key=lambda stage: len(stage.planned.shard.blocks))
        stages[0].passes_s, stages[-1].passes_s = 1.0, 60.0
        add(times, 60.0)

    check = placement.Placement.check_balance
    monkeypatch.setattr(StepTimes, "add_step", add_step)
    monkeypatch.setattr(placement.Placement, "check_balance", lambda self, *_: check(self, 0, 1e6))


def test_rebalancing_repeats_no_step(threads, unbalanced, assert_undisturbed, tmp_path):
    assert_undisturbed(result := train(tmp_path, SPLIT, **KEYS))
    first, second = events_of(result, "decision")
    assert second["cause"] == placement.UNBALANCED
    assert "should shorten a step by" in second["reasons"][1]
    assert first["chosen"]["split"]["pipelines"] != second["chosen"]["split"]["pipelines"]
    assert threads.counts["step"] == 2 * NUM_STEPS


@pytest.mark.parametrize("moment", [("read", 1), ("load", 4)])
def test_a_loss_during_a_move_changes_nothing(
    threads, unbalanced, assert_undisturbed, tmp_path, moment
):
    threads.faults[moment] = threads.kill
    assert_undisturbed(result := train(tmp_path, SPLIT, **KEYS))
    assert result.summary["kills_survived"] == 1
    assert events_of(result, "decision")[-1]["cause"].endswith("was lost")


def test_an_agent_that_cannot_fetch_more_blocks_keeps_its_own(
    threads, unbalanced, tmp_path, monkeypatch
):
    async def provide(task, agent, shard):
        if threads.counts["step"]:
            raise StageFailed(agent.name, "The disk is full.")
        return {}

    monkeypatch.setattr(SplitOwnModel, "provide", provide)
    result = train(tmp_path, SPLIT, **KEYS)
    assert len(events_of(result, "decision")) == 1
    assert "stay unbalanced" in events_of(result, "warning")[-1]["text"]
