"""A model that names its blocks trains on several agents as it does on one device."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch

import coterie
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import launch
from coterie.model_split import Shard
from coterie.split.training.own_model import SplitOwnModel
from tests.split.threads import use_threads
from tests.support.own_model_runs import POINTS, TAGGER, assert_same, job_of, train


@pytest.mark.slow
@pytest.mark.parametrize(("task", "blocks"), [(TAGGER, "encoder.layers"), (POINTS, ".")])
def test_a_split_that_is_resumed_trains_like_one_device(task, blocks, tmp_path, monkeypatch):
    use_threads(monkeypatch)
    first = train(tmp_path, {**task, "blocks": blocks, "stages": 3}, until={"steps": 1})
    with pytest.raises(coterie.CoterieError, match=r"task\.blocks"):
        train(tmp_path, task, first.folder)
    resumed = train(tmp_path, {**task, "blocks": blocks, "stages": 2}, first.folder)
    assert_same(resumed, train(tmp_path, task))


@pytest.mark.parametrize("precision", ["bfloat16", pytest.param("float16", marks=pytest.mark.slow)])
def test_stages_train_in_the_precision_of_the_job(precision, tmp_path, monkeypatch):
    use_threads(monkeypatch)
    task, computed = {**POINTS, "precision": precision}, set()

    def record(module, inputs, output):
        if isinstance(module, torch.nn.Linear) and threading.current_thread() is not main:
            computed.add((module.training, output.dtype))

    main = threading.current_thread()
    with torch.nn.modules.module.register_module_forward_hook(record):
        split = train(tmp_path, {**task, "blocks": ".", "stages": 2}, until={"steps": 2})
    assert computed >= {(True, getattr(torch, precision)), (False, torch.float32)}
    assert (False, getattr(torch, precision)) not in computed
    whole = train(tmp_path, task, until={"steps": 2})
    assert split.summary["metrics"] == pytest.approx(whole.summary["metrics"], rel=1e-2)


@pytest.mark.slow
def test_a_batch_can_be_smaller_than_the_number_of_agents(tmp_path, monkeypatch):
    use_threads(monkeypatch)
    keys = {"batch": 1, "until": {"steps": 3}}
    split = train(tmp_path, {**POINTS, "blocks": ".", "stages": 2}, agents=4, **keys)
    assert_same(split, train(tmp_path, POINTS, **keys))


def test_a_run_says_how_many_machines_it_waits_for(tmp_path, monkeypatch):
    agents, seen = use_threads(monkeypatch), []

    def join_when_asked(event):
        if event["kind"] == "waiting":
            seen.append(event["text"])
            if not event["over"]:
                agents.loop.call_soon_threadsafe(agents.add, f"remote-{len(seen)}")

    wanted = {"local": 1, "remote": 2, "join_timeout_s": 20}
    job = job_of({**POINTS, "blocks": "."}, agents=wanted, until={"steps": 1})
    assert launch(job, tmp_path, None, join_when_asked).exit_code == 0
    assert seen == [
        "Waiting for machines to join. The run has 1 of its 3 agents.",
        "Waiting for machines to join. The run has 2 of its 3 agents.",
        "All agents have joined.",
    ]


def test_the_printed_code_loads_tied_weights(tmp_path, monkeypatch):
    use_threads(monkeypatch)
    monkeypatch.syspath_prepend(Path(__file__).parent)
    result = train(tmp_path, {**TAGGER, "blocks": "encoder.layers"}, until={"steps": 1})
    names = {}
    exec("\n".join(result.summary["load_code"]), names)
    expected = coterie.load(result.folder).state_dict()
    torch.testing.assert_close(names["model"].state_dict(), expected)


@pytest.mark.slow
def test_dropout_and_augmentation_are_repeated_after_a_failure(tmp_path, monkeypatch):
    threads = use_threads(monkeypatch)
    model = {"call": "own_models:Tagger", "with": {"dropout": 0.2}}
    task = {**TAGGER, "model": model, "train": "own_models:Augmented", "blocks": "encoder.layers"}
    threads.faults = {("loss", 7): threads.kill, ("predict", 1): threads.kill}
    disturbed = train(tmp_path, {**task, "stages": 2}, agents=4)
    assert disturbed.summary["kills_survived"] == 2
    assert_same(disturbed, train(tmp_path, task))


@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        ("batch norm", "normalize each micro-batch"),
        ("buffer", "count changes"),
        ("shared", "the same parameter"),
        ("condition", "needs more than the previous block"),
        ("residual", "output of the previous block"),
        ("attribute", "predictions need more"),
        ("skip", "predictions need more"),
    ],
)
def test_a_model_that_a_split_would_change_is_refused(flaw, message):
    model = {"call": "own_models:Flawed", "with": {"flaw": flaw}}
    with pytest.raises(JobError, match=message):
        SplitOwnModel(job_of({**POINTS, "model": model, "blocks": "layers"}))


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ({**TAGGER, "blocks": "layers"}, "Choose one of.*encoder.layers"),
        ({**TAGGER, "stages": 2}, "Add `blocks`"),
        ({**POINTS, "blocks": ".", "predict": "own_models:confidence"}, "task.predict"),
        ({**POINTS, "blocks": ".", "collate": "builtins:repr"}, "two tensors"),
        ({"trunk": "m:trunk", "tasks": {"a": {**POINTS, "blocks": "."}}}, "several tasks"),
    ],
)
def test_unsupported_jobs_are_refused(task, message):
    with pytest.raises(JobError, match=message):
        SplitOwnModel(job_of(task))


def test_blocks_that_work_in_place_can_be_recomputed():
    inputs, gradients = torch.randn(3, 2, 2), []
    for recomputes in (False, True):
        job = job_of({**POINTS, "blocks": "."})
        shard = SplitOwnModel.build_shard(job, {}, Shard(0, 6, True), 32, "cpu")
        hidden = shard.run_blocks(shard.embed(inputs, inputs), inputs, recomputes=recomputes)
        shard.summed_loss(hidden, inputs, torch.tensor([0, 1, 0])).backward()
        gradients.append([parameter.grad for parameter in shard.trained_parameters().values()])
    torch.testing.assert_close(*gradients)


MEASURE_GROWTH = """
import psutil
from torch import nn
from coterie.split.shards.own_model import ModelOnDisk
resident_bytes = []
def layer():
    resident_bytes.append(psutil.Process().memory_info().rss)
    return nn.Linear(1000, 1000)
whole = ModelOnDisk(lambda: nn.Sequential(*(layer() for _ in range(25))), ".")
model_bytes = sum(parameter.nbytes for parameter in whole.model.parameters())
print((max(resident_bytes) - resident_bytes[0]) / model_bytes)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems unload pages later")
def test_the_whole_model_is_never_in_memory():
    # The heap that earlier tests have left in this process would change the measurement.
    assert float(subprocess.check_output([sys.executable, "-c", MEASURE_GROWTH])) < 0.25
