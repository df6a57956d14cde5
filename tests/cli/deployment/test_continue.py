"""`--continue` accepts a finished run only if it has trained the same job."""

from pathlib import Path

import pytest
import typer
import yaml

from coterie.cli.deployment.containers import RestartOptions
from coterie.config.job import load_job
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job
from coterie.runs.folder import run_folder
from coterie.runs.folder.job_runs import JobRuns
from tests.support.deployments import JOB


@pytest.fixture
def restart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_folder, "finished_summary", lambda *_: {})

    def restart(finished, job):
        (folder := tmp_path / finished.name).mkdir(exist_ok=True)
        (folder / "job.yaml").write_text(yaml.dump(finished.model_dump(mode="json", by_alias=True)))
        own = JobRuns(job, Path("job.yaml"), tmp_path)
        RestartOptions(continues=True).resume_or_exit(own, None, lambda *_: None)

    return restart


def test_a_finished_run_does_not_stand_for_another_seed(restart):
    with pytest.raises(typer.Exit):
        restart(load_job(JOB), load_job(JOB, ["agents=5"]))
    with pytest.raises(JobError, match="seed"):
        restart(load_job(JOB), load_job(JOB, ["seed=5"]))


def test_a_finished_run_does_not_stand_for_another_script(restart):
    (script := Path("train.py")).write_text("print(1)")
    job = script_job(script, ["--lr=1"], {}, [])
    with pytest.raises(typer.Exit):
        restart(job, job)
    with pytest.raises(JobError, match=r"script\.args"):
        restart(job, script_job(script, ["--lr=2"], {}, []))
    script.write_text("print(2)")
    with pytest.raises(JobError, match=r"train\.py"):
        restart(job, job)
