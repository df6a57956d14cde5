"""The replicas of a split model are compared, and repaired without a new split."""

import pytest
import torch

from coterie.errors import CoterieError
from coterie.split.training import replicas, stage
from coterie.split.training.stage import TrainingStage
from tests.split.threads import use_threads
from tests.support.own_model_runs import POINTS, events_of, train

SPLIT = {**POINTS, "blocks": ".", "stages": 2}


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Return a function that trains two pipelines, and scales a tensor of the second one."""
    monkeypatch.setattr("gc.collect", lambda: None)
    monkeypatch.setattr(replicas, "pause_after_s", lambda cost_s: 0.0)
    monkeypatch.setattr(replicas, "TIME_SHARE", 1e9)
    threads = use_threads(monkeypatch)
    loaded = []
    build = TrainingStage.__init__
    check = replicas.ReplicaChecks.check_if_due
    monkeypatch.setattr(TrainingStage, "__init__", lambda s, c: loaded.append(s) or build(s, c))

    def train_with(factors, are_unlike):
        platforms = iter("wxyz" if are_unlike else "xxxx")
        monkeypatch.setattr(stage, "describe_platform", lambda device: next(platforms))
        weights = []

        async def check_changed(checks, pipelines, number):
            held = [[*each._held.parameters.items()] for each in loaded]
            weights[:] = [each[0][1].detach() for each in held if each[0][0] == held[0][0][0]]
            weights[1].mul_(factors.get(number, 1.0))
            await check(checks, pipelines, number)

        monkeypatch.setattr(replicas.ReplicaChecks, "check_if_due", check_changed)
        result = train(tmp_path, SPLIT, agents=4, batch=8, until={"steps": 3})
        assert result.summary["strategy"] == "2 pipelines of 2 stages"
        assert threads.counts["load"] == 4
        assert torch.equal(*weights)
        return result

    return train_with


@pytest.mark.slow
@pytest.mark.parametrize(("are_unlike", "factor"), [(True, 1.001), (False, 1 + 2**-22)])
def test_a_changed_replica_is_found_and_repaired(run, are_unlike, factor):
    result = run({2: factor}, are_unlike)
    assert [each["round"] for each in events_of(result, "disagreement")] == [2]


def test_drift_is_undone_once_it_is_large_enough(run):
    result = run({1: 1 + 2**-22, 2: 1 + 3e-5}, are_unlike=True)
    assert [each["num_tensors"] for each in events_of(result, "realignment")] == [1]
    assert not events_of(result, "disagreement")


@pytest.mark.slow
def test_a_stage_with_another_library_does_not_train(run, monkeypatch):
    versions = iter(["0.18.0", "0.18.1", "0.18.0", "0.17.0"])
    monkeypatch.setattr(stage, "loaded_libraries", lambda: {"peft": next(versions)})
    monkeypatch.setattr("coterie.split.training.placement.loaded_libraries", dict)
    with pytest.raises(CoterieError, match=r"peft 0\.17\.0"):
        run({}, are_unlike=False)
