"""The engine section of a job file."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.config.job import dump_job, parse_job
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError

TASK = {"model": "m:net", "train": "m:train", "test": "m:test"}
JOB: dict[str, Any] = {
    "name": "x", "task": TASK, "optimizer": "m:o", "batch": 8, "until": {"epochs": 1.0},
}  # fmt: skip


def test_agents_are_local_by_default() -> None:
    assert parse_job(JOB).engine.kind == "local"


def test_an_engine_survives_dumping() -> None:
    engine = {"kind": "ray", "address": "h:1", "resources": {"camera": 1.0}, "cpus": 2.0, "most": 3}
    job = parse_job({**JOB, "engine": engine})
    assert parse_job(read_yaml(dump_job(job), "job.yaml")) == job


@pytest.mark.parametrize(
    ("engine", "words"),
    [
        ({"kind": "slurm"}, "local"),
        ({"address": "h:6379"}, "`engine.address` only applies to Ray"),
        ({"kind": "ray", "address": "h"}, "must be auto, local or the HOST:PORT"),
        ({"kind": "ray", "address": "ray://h:10001"}, "must be auto, local or the HOST:PORT"),
        ({"kind": "ray", "address": "h:70000"}, "must be auto, local or the HOST:PORT"),
        ({"kind": "ray", "cpus": 0.0}, "greater than 0"),
        ({"kind": "ray", "most": 0}, "greater than 0"),
        ({"kind": "ray", "gpus": 1}, "gpus"),
    ],
)
def test_invalid_values_are_refused(engine: dict[str, Any], words: str) -> None:
    with pytest.raises(JobError, match=words):
        parse_job({**JOB, "engine": engine})
