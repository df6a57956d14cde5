"""What each kind of task answers to the questions that the rest of Coterie asks about it."""

import hashlib
import json
from pathlib import Path

import pytest

from coterie.cluster.offers.models import ModelOffer
from coterie.config.data_paths import data_paths, model_paths
from coterie.config.installed import needed_packages, task_extras
from coterie.config.job import dump_job, parse_job
from coterie.config.task_specs import KINDS
from coterie.data.pretrained.base_files import base_name
from coterie.errors import JobError
from coterie.launch.start import choose_trainer
from coterie.launch.start.changed_scores import _inputs_by_task
from coterie.launch.start.early_imports import workload_of
from coterie.migrations.jobs import migrate_meta
from coterie.rounds.agents.welcome import describe_work
from tests.support.task_sections import TASKS

RECORDED = json.loads(Path(__file__).with_name("kind_answers.json").read_text("utf-8"))


def job_of(task, root="."):
    values = {"name": "x", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
    return parse_job({**values, "task": task, "root": str(root)})


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def answers(task, root):
    for name in ("a.txt", "b.txt"):
        (root / name).write_text(name, "utf-8")
    job = job_of(task, root)
    found = {
        "serialised": digest(dump_job(job_of(task))),
        "work": describe_work(job),
        "data": data_paths(job),
        "models": model_paths(job),
        "base": base_name(job.task),
        "offered": [(m.name, m.revision, m.with_weights) for m in ModelOffer.of(job).needed],
        "packages": list(needed_packages(job)),
        "extras": list(task_extras(job)),
        "workload": workload_of(job)[0],
        "can_be_split": job.can_be_split,
        "score_inputs": digest(json.dumps(_inputs_by_task(job), sort_keys=True)),
    }
    return json.loads(json.dumps({key: value for key, value in found.items() if value}))


def test_every_kind_is_recorded():
    assert {job_of(task).task.kind for task in TASKS.values()} == set(KINDS)


@pytest.mark.parametrize("name", TASKS)
def test_a_kind_gives_its_recorded_answers(name, tmp_path):
    assert answers(TASKS[name], tmp_path) == RECORDED[name]


def pinned(task, stored, monkeypatch):
    """Return a task as it runs: anew if `stored` is None, or else from a checkpoint with it."""
    meta = migrate_meta({"job": {"task": stored}})
    monkeypatch.setattr(choose_trainer, "read_meta", lambda _: (None, meta))
    folder = None if stored is None else Path("step-1")
    return choose_trainer.pin_versions(job_of(task), folder).task


@pytest.mark.parametrize(
    ("name", "stored", "expected"),
    [
        ("multi", None, {"balance_version": 2}),
        ("multi", {"kind": "multi"}, {"balance_version": 1}),
        ("multi", {"balance_version": 2}, {"balance_version": 2}),
        ("separate", None, {"split": "distinct"}),
        ("separate", {"kind": "separate"}, {"split": "random"}),
        ("separate", {"split": "distinct"}, {"split": "distinct"}),
        ("reinforcement", None, {"space_version": 5}),
        ("reinforcement", {"kind": "reinforcement"}, {"space_version": 1}),
        ("reinforcement", {"space_version": 3}, {"space_version": 3}),
        ("supervised", None, {}),
        ("table", {"split": "time"}, {}),
    ],
)
def test_a_run_pins_the_rules_of_its_task(name, stored, expected, monkeypatch):
    assert pinned(TASKS[name], stored, monkeypatch) == job_of(TASKS[name] | expected).task


def test_each_separate_policy_keeps_its_own_version(monkeypatch):
    stored = {"tasks": {"a": {"space_version": 2}}}
    tasks = pinned(TASKS["policies"], stored, monkeypatch).tasks
    assert {name: task.space_version for name, task in tasks.items()} == {"a": 2, "b": 5}


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("multi", "balance_version", 2),
        ("separate", "split", "distinct"),
        ("reinforcement", "space_version", 2),
    ],
)
def test_a_resumed_run_refuses_other_rules(name, key, value, monkeypatch):
    with pytest.raises(JobError, match=f"This run was trained with .*{key}"):
        pinned(TASKS[name] | {key: value}, {"kind": name}, monkeypatch)
