"""Trackers are named as people write lists."""

from pathlib import Path

import pytest

from coterie.config.job import load_job
from coterie.errors import JobError

JOB = Path(__file__).parents[2] / "examples/01_digits/job.yaml"


@pytest.mark.parametrize("text", ["[mlflow, wandb]", "wandb,mlflow", "MLflow wandb wandb"])
def test_lists_are_read(text):
    assert load_job(JOB, [f"track={text}"]).track == ["mlflow", "wandb"]


@pytest.mark.parametrize("text", ["true", "3", "{wandb: {project: a}}", "[aim]"])
def test_others_are_refused_with_the_choices(text):
    with pytest.raises(JobError, match="tensorboard, mlflow, trackio, wandb"):
        load_job(JOB, [f"track={text}"])
