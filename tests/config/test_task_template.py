"""The task that `coterie init` writes runs as it stands."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.config.template import names_in_module, parse_task_option, write_job, write_module
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import launch


def test_the_written_task_is_learned(tmp_path: Path) -> None:
    path, module = tmp_path / "job.yaml", f"task_of_{tmp_path.name}"
    overrides = ["until={epochs: 4}", f"root={tmp_path}", "agents=1"]
    job = write_job(path, module, overrides, "", "Net", ["accuracy"])
    write_module(tmp_path, module, "Net", path.name)
    assert names_in_module(tmp_path, module) >= {"Net", "train_set", "test_set", "accuracy"}
    result = launch(job, tmp_path / "runs", None, lambda event: None)
    assert result.summary["accuracy"] > 0.85


@pytest.mark.parametrize("text", ["", "my task", "nets:small:x", "nets.txt/"])
def test_other_names_of_a_task_are_refused(text: str) -> None:
    with pytest.raises(JobError, match="--task must be a module, a file or MODULE:MODEL"):
        parse_task_option(text)
