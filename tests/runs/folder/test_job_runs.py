from pathlib import Path

import pytest

from coterie.config.job import dump_job, load_job
from coterie.errors import JobError
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.job_runs import JobRuns

RUNS = Path("runs")
JOB = """
name: {name}
task: {{model: "m:net", train: "m:train", test: "m:test"}}
optimizer: {{call: "torch.optim:SGD", with: {{lr: {lr}}}}}
batch: 8
until: {{epochs: {epochs}}}
"""
either_release = pytest.mark.parametrize("is_recorded", [True, False])


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write(file, lr=0.1, epochs=1, name="t"):
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text(JOB.format(name=name, lr=lr, epochs=epochs))
    return file


def runs_of(file, *overrides, is_generated=False):
    return JobRuns(load_job(file, overrides), Path(file), RUNS, is_generated)


def start(file, *overrides, is_recorded=True):
    own = runs_of(file, *overrides)
    folder = reserve_folder(RUNS, own.job.name)
    (folder / "job.yaml").write_text(dump_job(own.recorded(None) if is_recorded else own.job))
    (folder / "checkpoints").mkdir()
    (folder / "events.jsonl").touch()
    return folder


@either_release
@pytest.mark.parametrize("change", [{"lr": 0.5}, {"epochs": 2}, {"name": "t-2"}])
def test_each_job_gets_its_own_run_after_a_move(is_recorded, change, tmp_path, monkeypatch):
    files = write("t.yaml"), write("t-2.yaml", **change)
    folders = [start(file, is_recorded=is_recorded) for file in files]
    monkeypatch.chdir(tmp_path)
    monkeypatch.chdir(Path("project").rename("moved"))
    assert [runs_of(file, "until.epochs=2").to_resume() for file in files] == folders
    assert [runs_of(file).to_continue() for file in files] == folders


@either_release
def test_a_job_without_a_run_takes_no_other(is_recorded):
    start(write("t.yaml"), is_recorded=is_recorded)
    other = runs_of(write("t-2.yaml", lr=0.5))
    assert other.to_continue() is None
    with pytest.raises(JobError, match="belongs to another job"):
        other.to_resume()


@either_release
def test_an_edited_or_renamed_job_resumes(is_recorded):
    folder = start(write("t.yaml"), is_recorded=is_recorded)
    assert runs_of(write("t.yaml", lr=0.3, epochs=9)).to_resume() == folder
    assert runs_of(Path("t.yaml").rename("new.yaml")).to_resume() == folder


def test_equal_files_in_two_folders_are_two_jobs():
    folder, _ = start(write("a/job.yaml")), start(write("b/job.yaml"))
    assert runs_of("a/job.yaml").to_resume() == folder


def test_overrides_choose_among_the_runs_of_one_file():
    folders = [start(write("t.yaml"), f"seed={seed}") for seed in (1, 1, 2)]
    assert runs_of("t.yaml", "seed=1").to_resume() == folders[1]
    assert runs_of(folders[0] / "job.yaml").to_resume() == folders[0]


def test_a_generated_job_resumes_with_a_higher_limit():
    folder, _ = start(write("t.yaml")), start(write("t-2.yaml", lr=0.5))
    longer = runs_of(write("t-3.yaml", epochs=5), is_generated=True)
    assert longer.to_resume() == folder
    assert longer.recorded(folder).job_files == ["../t.yaml", "../t-3.yaml"]
    with pytest.raises(JobError, match="belongs to another job"):
        runs_of(write("t-4.yaml"), "seed=7", is_generated=True).to_resume()


@either_release
def test_a_copy_with_a_higher_limit_resumes_as_in_earlier_releases(is_recorded):
    folder = start(write("t.yaml", lr=0.5), is_recorded=is_recorded)
    assert runs_of(write("longer.yaml", lr=0.5, epochs=9)).to_resume() == folder
    assert runs_of(write("t-2.yaml"), is_generated=True).to_resume() == folder


def test_an_earlier_run_keeps_its_first_file_when_another_resumes_it():
    folder = start(write("t.yaml"), is_recorded=False)
    longer = runs_of(write("t-2.yaml", lr=0.2, epochs=5), is_generated=True)
    (folder / "job.yaml").write_text(dump_job(longer.recorded(folder)))
    assert runs_of("t.yaml").to_resume() == folder


def test_a_renamed_run_belongs_to_the_job_with_its_new_name():
    folder = start(write("t.yaml")).rename(RUNS / "u")
    assert runs_of(write("u.yaml", name="u")).to_resume() == folder
