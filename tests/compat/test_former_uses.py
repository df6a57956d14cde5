"""Commands and requests of earlier releases work with the jobs that are written today."""

import json
from pathlib import Path

import pytest

from coterie.config import former_jobs
from coterie.config.job import dump_job, load_job

IDS = {"name": "user", "type": "category", "categories": ["007", "4711"], "factors": 4}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    former_jobs._warn_once.cache_clear()


def write_run(name, number="", data=""):
    task = {"kind": "table", "train": data or f"{name}.csv", "label": "y", "classes": ["a", "b"]}
    job = {"name": name, "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
    (folder := Path("runs", name + number)).mkdir(parents=True)
    (folder / "events.jsonl").touch()
    for path in (folder / "job.yaml", Path(f"{name}.yaml")):
        path.write_text(json.dumps(job | {"task": task | {"columns": [IDS]}}))
    return folder


def test_a_job_with_factors_is_federated_without_its_ids(capsys):
    write_run("ratings")
    assert load_job("ratings.yaml").task.columns[0].factors == 4
    job = load_job("ratings.yaml", ["federation.guests=2", "until={rounds: 1}", "root=/"])
    assert "4711" not in dump_job(job)
    assert job.task.columns[0].num_buckets
    assert "'user' are hashed" in capsys.readouterr().err
