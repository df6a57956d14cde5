"""The lines that load weights name the model, as far as the job knows it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.config.job import parse_job
from coterie.runs.load_code import load_code

TASK = {"model": {"call": "a.nets:small", "with": {"width": 8}}, "train": "m:a", "test": "m:b"}


@pytest.mark.parametrize(
    ("task", "first", "model"),
    [
        (TASK, "import a.nets, safetensors.torch", "model = a.nets.small(width=8)"),
        ({**TASK, "model": "this.process:Net"}, "import safetensors.torch", "model = ...  # your"),
        ({**TASK, "model": "01_nets:small"}, "import safetensors.torch", "model = ...  # your"),
        ({**TASK, "kind": "clusters"}, "import safetensors.torch", "model = ...  # as the job"),
    ],
)
def test_three_lines_load_the_weights(task: dict[str, Any], first: str, model: str) -> None:
    fields = {"name": "x", "task": task, "optimizer": "m:o", "batch": 8, "until": {"steps": 1}}
    lines = load_code(parse_job(fields), Path("runs/x/best.safetensors"))
    assert lines[0] == first
    assert lines[1].startswith(model)
    assert lines[2].endswith('load_file("runs/x/best.safetensors"))')


def test_secrets_in_the_arguments_of_a_model_are_not_printed() -> None:
    arguments = {"token": "s3cret", "url": "https://store.example/a?sig=s3cret", "pad_token": "_"}
    task = {**TASK, "model": {"call": "m:net", "with": arguments}}
    fields = {"name": "x", "task": task, "optimizer": "m:o", "batch": 8, "until": {"steps": 1}}
    lines = load_code(parse_job(fields), Path("best.safetensors"))
    assert lines[1] == "model = m.net(token=..., url=..., pad_token='_')"


def test_each_separate_task_has_its_own_model() -> None:
    tasks = {"one": TASK, "other": {**TASK, "model": "m:net"}}
    fields = {"name": "x", "task": {"kind": "separate", "tasks": tasks}, "optimizer": "m:o"}
    job = parse_job({**fields, "batch": 8, "until": {"steps": 1}})
    assert load_code(job, Path("best-other.safetensors"))[1] == "model = m.net()"
