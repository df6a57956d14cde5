"""One device and a split model record their epochs in the same way."""

import pytest
import torch

import coterie
from coterie.runs.checkpoints import checkpoint
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.split.threads import use_threads
from tests.support.own_model_runs import POINTS, train

pytestmark = pytest.mark.slow

TASK = {**POINTS, "metrics": {"accuracy": "tests.support.federations:accuracy"}}
KEYS = {"batch": 3, "until": {"epochs": 3}}  # An epoch has 10 samples and 4 steps.


def values(run, kind, field):
    return [event[field] for event in read(run.folder / "events.jsonl") if event["kind"] == kind]


@pytest.mark.parametrize(
    "task", [TASK, {**TASK, "blocks": ".", "stages": 2}], ids=["one device", "split"]
)
def test_a_run_resumes_within_an_epoch(task, tmp_path, monkeypatch):
    use_threads(monkeypatch)
    first = train(tmp_path, task, **KEYS | {"until": {"steps": 6}})
    meta = checkpoint.load(first.folder).meta
    assert (meta["num_steps"], meta["num_epochs"], meta["free"]) == (6, 1, {"1": [[6, 10]]})
    assert values(first, "progress", "epochs")[-1] == 1.6

    resumed = train(tmp_path, task, first.folder, **KEYS)
    undisturbed = train(tmp_path, TASK, **KEYS)
    weights = [coterie.load(run.folder, step=12).state_dict() for run in (resumed, undisturbed)]
    torch.testing.assert_close(*weights)
    assert values(resumed, "epoch", "steps") == [4, 8, 12]
    losses = values(undisturbed, "epoch", "loss")  # which ReduceLROnPlateau follows
    assert values(resumed, "epoch", "loss") == pytest.approx(losses, rel=1e-5)
    assert values(resumed, "committed", "last_round") == [4, 6, 8, 12]
    assert values(resumed, "scores", "steps") == [4, 6, 8, 12]
    assert values(resumed, "progress", "samples")[-1] == 14
    assert values(resumed, "stopped", "reason") == ["steps 6 reached 6", "epochs 3 reached 3"]
    assert audit(read(resumed.folder / "events.jsonl")).is_exact
    for field in ("accuracy", "steps", "epochs"):
        assert resumed.summary[field] == undisturbed.summary[field]
