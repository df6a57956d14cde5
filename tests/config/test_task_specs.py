"""The task section: each kind of task has its own keys and metrics."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from coterie.config.job import Job, dump_job, load_job, parse_job
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError

CLUSTERS = {"kind": "clusters", "model": "nets:small", "train": "sets:train", "test": "sets:test"}


def job_with(task: Any, until: Any, root: str = ".") -> Job:
    given = {"name": "first", "optimizer": "torch.optim:SGD", "batch": 8, "root": root}
    return parse_job({**given, "task": task, "until": until})


@pytest.mark.parametrize(
    ("task", "until"),
    [
        (CLUSTERS, {"negative_loss": -0.5}),
        ({**CLUSTERS, "labelled": "sets:some"}, {"ami": 0.7, "negative_loss": -2}),
        ({**CLUSTERS, "kind": "autoencoder", "anomalies": "sets:odd"}, {"auroc": 0.9}),
        ({**CLUSTERS, "kind": "contrastive", "group": 8}, {"alignment": -0.1, "steps": 9}),
        ({**CLUSTERS, "kind": "contrastive", "labelled": "sets:some"}, {"accuracy": 0.9}),
    ],
)
def test_each_kind_has_its_metrics(task: Any, until: Any, tmp_path: Path) -> None:
    path = tmp_path / "job.yaml"
    job = job_with(task, until, str(tmp_path))
    assert job.task.kind == task["kind"]
    path.write_text(dump_job(job))
    assert load_job(path) == job


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ({"kind": "clustr"}, "task: `kind` must be one of supervised, "),
        ({**CLUSTERS, "lebelled": "m:f"}, "'lebelled' in `task`. Did you mean 'labelled'?"),
        ({**CLUSTERS, "loss": "m:f"}, "key 'loss' in `task`. The valid keys are model, train, "),
        ({**CLUSTERS, "model": {"cal": "m:f"}}, "key 'cal' in `task.model`. Did you mean"),
        ({**CLUSTERS, "kind": "contrastive", "group": 1}, "`task.group` must be greater than or"),
        (CLUSTERS, "accuracy. Use one or more of epochs, steps, minutes, negative_loss"),
        ({"kind": "clusters"}, "The key `task.model` is missing. Add it."),
    ],
)
def test_errors_refer_to_the_keys_of_the_kind(task: Any, words: str) -> None:
    with pytest.raises(JobError) as refusal:
        job_with(task, {"accuracy": 0.9})
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)


SEVERAL: dict[str, Any] = {
    "trunk": "nets:trunk",
    "train": "sets:table",
    "test": "sets:held_out",
    "tasks": {
        "digit": {"model": "nets:head", "metrics": {"accuracy": "sets:accuracy"}},
        "odd": {"model": "nets:head", "train": "sets:odd"},
    },
}


class TestSeveral:
    @pytest.mark.parametrize("until", ["accuracy", "digit/accuracy"])
    def test_metrics_of_one_task_or_their_mean_can_end_a_run(self, until: str) -> None:
        job = job_with(SEVERAL, {until: 0.9})
        assert isinstance(job.task, MultiSpec)
        assert job == job_with({**SEVERAL, "kind": "multi"}, {until: 0.9})

    def test_tasks_inherit_datasets(self) -> None:
        job = job_with(SEVERAL, {"steps": 9})
        assert isinstance(job.task, MultiSpec)
        assert [t.train.call for t in job.task.tasks.values()] == ["sets:table", "sets:odd"]
        assert parse_job(yaml.safe_load(dump_job(job))) == job

    @pytest.mark.parametrize(
        ("changes", "words"),
        [
            ({"tasks": {}}, "`task.tasks` must have"),
            ({"tasks": {"digit": {"modle": "m:f"}}}, "key 'modle' in `task.tasks.digit`"),
            (
                {"tasks": {"clusters": {"modle": "m:f"}}},
                "'modle' in `task.tasks.clusters`. Did you mean 'model'",
            ),
            ({"tasks": {"digit": {**CLUSTERS}}}, "task.tasks.digit: The `kind` of an entry"),
            ({"trunc": "m:f"}, "key 'trunc' in `task`. Did you mean 'trunk'?"),
            ({"balance": {"digit": -1}}, "task.balance"),
            ({"test": None}, "The key `task.tasks.digit.test` is missing"),
        ],
    )
    def test_errors_contain_the_key(self, changes: dict[str, Any], words: str) -> None:
        with pytest.raises(JobError) as refusal:
            job_with({**SEVERAL, **changes}, {"steps": 9})
        assert words in str(refusal.value)


@pytest.mark.parametrize("parent", [{"kind": "separate"}, {"trunk": "nets:trunk"}])
@pytest.mark.parametrize("kind", ["table", "images", "supervized"])
def test_an_unsupported_kind_in_tasks_is_named_before_its_keys(parent: Any, kind: str) -> None:
    tasks = {"prices": {"kind": kind, "train": "prices.csv", "target": "price"}}
    with pytest.raises(JobError, match=rf"task\.tasks\.prices: .* supervised.* not '{kind}'"):
        job_with({**parent, "tasks": tasks}, {"steps": 1})
