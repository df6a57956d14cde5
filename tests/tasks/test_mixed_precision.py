"""`task.precision` decides the type of the passes of training, and of nothing else."""

from collections import namedtuple

import pytest
import torch
from torch import nn

from coterie.config.job import dump_job, parse_job
from coterie.config.task_specs import KINDS
from coterie.errors import JobError
from coterie.tasks.building.table_task import Rescaled
from coterie.tasks.mixed_precision import widened
from coterie.tasks.supervised import Supervised
from coterie.training.job_setup import setup_for_task, setup_from_job
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.remarks import Remarks
from tests.support.refusals import refusal
from tests.support.task_sections import TASKS

MINE = """
import torch

def rows():
    inputs = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, torch.arange(24) % 4)

def net():
    return torch.nn.Sequential(torch.nn.Linear(4, 4))
"""
OWN = {"model": "precise:net", "train": "precise:rows", "test": "precise:rows"}
TRAINED = {
    **{kind: {"kind": kind, **OWN} for kind in ("supervised", "autoencoder", "contrastive")},
    "prototypes": {"kind": "prototypes", "ways": 2, **OWN},
    "multi": {"trunk": "precise:net", "tasks": {"a": OWN, "b": OWN}, "balance": "pcgrad"},
    "separate": {"kind": "separate", "tasks": {"a": OWN}},
}


def job_of(task, **keys):
    values = {"name": "j", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
    return parse_job(values | {"task": task} | keys)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "precise.py").write_text(MINE)
    return str(tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_has_the_key_and_stores_it_only_if_it_is_set(kind):
    stored = dump_job(job_of(TASKS[kind] | {"precision": "float32"}))
    assert "precision: float32" in stored
    assert ("precision" in dump_job(job_of(TASKS[kind]))) == (kind == "language_model")


@pytest.mark.parametrize("kind", TRAINED)
@pytest.mark.parametrize(
    ("precision", "dtype"), [("auto", torch.float32), ("bfloat16", torch.bfloat16)]
)
def test_only_training_computes_in_the_precision(root, kind, precision, dtype):
    job = job_of(TRAINED[kind] | {"precision": precision}, root=root)
    (spec,) = job.named_tasks.values()
    learner = ModelLearner(setup_for_task(job, "j", spec, job.optimizer, "cpu"))
    computed = set()
    for layer in learner.model.modules():
        if isinstance(layer, nn.Linear):
            layer.register_forward_hook(lambda _, inputs, output: computed.add(output.dtype))
    learner.step(range(8))
    assert computed == {dtype} == {learner.task.dtype}
    assert learner.task.loss(learner.model, learner.task.fetch(range(8))).dtype == torch.float32
    assert {each.dtype for each in learner.model.parameters()} == {torch.float32}
    computed.clear()
    learner.score()
    assert computed == {torch.float32}


def test_a_deterministic_job_does_not_let_the_device_choose():
    job = job_of(TASKS["images-timm"], deterministic=True, strategy="all-reduce")
    assert job.with_own_precision(job.task).precision == "float32"


def test_separate_policies_do_not_inherit_16_bits():
    with pytest.raises(JobError, match="Reinforcement learning tasks do not support"):
        job_of(TASKS["policies"] | {"precision": "bfloat16"})


def test_a_pipeline_refuses_16_bits(root):
    learner = ModelLearner(
        setup_from_job(job_of(OWN | {"precision": "bfloat16"}, root=root), "cpu")
    )
    with pytest.raises(JobError, match=refusal("pipeline/precision")):
        _ = learner.criterion


@pytest.mark.parametrize(("precision", "num_warnings"), [("auto", 0), ("bfloat16", 1)])
def test_a_slow_precision_is_reported(root, monkeypatch, precision, num_warnings):
    monkeypatch.setattr("coterie.machine.compute.precision.relative_time", lambda *_: 20.0)
    learner = ModelLearner(setup_from_job(job_of(OWN | {"precision": precision}, root=root), "cpu"))
    assert sum("more slowly" in each for each in Remarks(learner).new_remarks()) == num_warnings


def test_a_large_mean_does_not_round_a_regression():
    model, inputs = Rescaled(nn.Linear(2, 1), mean=2000.0, std=1.0), torch.eye(2)
    with torch.autocast("cpu", torch.bfloat16):
        found = model(inputs)
    torch.testing.assert_close(found, model(inputs), atol=0.02, rtol=0)


def test_outputs_keep_their_structure():
    pair = namedtuple("Pair", "mean count")(torch.ones(1).bfloat16(), 3)
    (found,) = widened([pair])
    assert (found.mean.dtype, found.count) == (torch.float32, 3)


def test_a_pass_that_is_repeated_after_an_overflow_passes_the_gradient_check():
    def model():
        return nn.Sequential(nn.Linear(4, 64), nn.Dropout(0.5), nn.Linear(64, 1))

    rows = [(torch.ones(4), torch.tensor([4.0]))] * 2  # The first loss scale overflows.
    task = Supervised("t", model, rows, rows, nn.MSELoss(), precision="float16")
    learner = ModelLearner(LearnerSetup(task, torch.optim.SGD))
    passes = []
    learner.model.register_forward_hook(lambda *_: passes.append(None))
    learner.is_judged = True
    learner.step([0, 1])
    assert len(passes) > 2
    assert learner.gradient_check.slopes == [pytest.approx(1, abs=0.2)]
