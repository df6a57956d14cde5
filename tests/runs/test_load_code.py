"""The lines that load weights name the model, as far as the job knows it."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.config.job import parse_job
from coterie.runs.load_code import load_code

TASK = {"model": {"call": "a.nets:small", "with": {"width": 8}}, "train": "m:a", "test": "m:b"}


SEPARATE = {"kind": "separate", "tasks": {"one": TASK, "other": TASK}}


@pytest.mark.parametrize(
    ("task", "file", "arguments"),
    [
        (TASK, "best", '"runs/x"'),
        (TASK, "checkpoints/step-1/model", '"runs/x", "latest"'),
        ({**TASK, "model": "this.process:Net"}, "best", '"runs/x", model=build'),
        (SEPARATE, "best-other", '"runs/x/other"'),
    ],
)
def test_the_lines_load_the_model_as_it_was_evaluated(task, file, arguments):
    fields = {"name": "x", "task": task, "optimizer": "m:o", "batch": 8, "until": {"steps": 1}}
    lines = load_code(parse_job(fields), Path(f"runs/x/{file}.safetensors"))
    assert lines[-1] == f"model = coterie.load({arguments})"
