"""Runs whose jobs have a former recipe, `road=`, moved modules or a former class open whole.

Release 0.23.0 has trained them. The job files beside them have been given today's names.
"""

import json
import sys
from pathlib import Path

import pytest

import coterie
from coterie.config.job import load_job, parse_job
from coterie.monitor.settings import read_settings
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.job_runs import JobRuns
from coterie.tasks.building.allowed_calls import check_calls
from tests.support import commands, stored_runs

RUNS = ["recipe", "road", "views", "weights"]
SLOW = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    stored_runs.enter_version("version_5_names", desk.folder, monkeypatch)
    yield
    sys.modules.pop("parts", None)


@pytest.mark.parametrize("name", RUNS)
def test_a_stored_job_equals_its_file_with_current_names(name):
    file, run = Path(f"{name}.yaml"), Path("runs", name)
    job, stored = load_job(file), load_job(run / "job.yaml", [f"root={Path.cwd()}"])
    assert stored.strategy == read_settings(run)["strategy"] == job.strategy
    assert JobRuns(job, file, Path("runs")).changes_since(run) == []
    check_calls(stored, ["parts.py"], ())

    [checkpoint] = run.glob("checkpoints/*")
    meta = read_meta(checkpoint)[1]
    assert parse_job(meta["job"]).task == stored.task
    assert meta["job"]["strategy"] == job.strategy


@pytest.mark.parametrize("name", RUNS)
def test_the_model_loads_and_the_run_stays_as_it_is(name):
    before = Path("runs", name, "job.yaml").read_bytes()
    assert list(coterie.load(f"runs/{name}").parameters())
    assert Path("runs", name, "job.yaml").read_bytes() == before


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("views", "views.yaml"),
        ("views", "runs/views/job.yaml"),
        ("weights", "weights.yaml"),
        pytest.param("recipe", "runs/recipe/job.yaml", marks=SLOW),
        pytest.param("road", "road.yaml", marks=SLOW),
    ],
)
def test_a_resume_sees_no_changed_setting(name, file):
    words = f"train {file} --resume-from runs/{name} --epochs 2 --set root={Path.cwd()}"
    changes = [line for line in commands.coterie(words).output.splitlines() if "changed" in line]
    assert [line.split("changed")[1].strip() for line in changes] == ["until.epochs from 1 to 2"]
    assert json.loads(Path("runs", name, "scoring.json").read_text())["since_s"] == 0
    assert "exactly once" in commands.coterie(f"audit runs/{name}").output


def test_a_reference_that_has_really_changed_is_noticed():
    other = "task.views=coterie.tasks.unsupervised.views:by_shape"
    output = commands.coterie(f"train views.yaml --resume --epochs 2 --set {other}").output
    assert "The setting `views` has changed" in output


def test_a_copy_of_a_stored_job_is_the_users_own():
    Path("copy.yaml").write_bytes(Path("runs/recipe/job.yaml").read_bytes())
    with pytest.raises(coterie.JobError, match=r"Replace it with `hierarchical\(2, 2\)`"):
        load_job("copy.yaml")
