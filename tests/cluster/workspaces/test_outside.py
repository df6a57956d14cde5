"""What a job writes to another machine's home folder arrives, unless it could do harm."""

import os
import stat
from pathlib import Path

import pytest

from tests.support.started_job import Started, project, read, submit, write  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")


@pytest.fixture
def run_away(tmp_path, monkeypatch):
    """Return a function that ends a job which has written files to the laptop's home folder."""

    def set_home(name):
        for variable in ("HOME", "USERPROFILE"):
            monkeypatch.setenv(variable, str(tmp_path / name))

    def run_away(files, results=None):
        job = Started(submit(inputs=["."]))
        write(job.enter(), results or {})
        write(tmp_path / "laptop", files)
        set_home("laptop")
        job.remote.send_outside("v", {str(tmp_path / "laptop" / n): f"~/{n}" for n in files})
        findings = job.remote.last_findings()
        set_home("desk")
        job.remote.last_findings = lambda: findings | {"left_outside": [f"~/{n}" for n in files]}
        job.told = job.end()
        return job

    (tmp_path / "desk").mkdir()
    return run_away


def test_new_data_arrives_and_a_later_job_may_replace_it(run_away, tmp_path):
    (tmp_path / "laptop/models").mkdir(mode=0o700, parents=True)
    for text in ("first", "second"):
        job = run_away(files := {"models/a.pt": text, ".cache/study/tokens": text})
        assert (job.outcome, job.told) == ("done", "")
        assert read(tmp_path / "desk") == files
    assert "first" in [path.read_text() for path in job.home.kept.glob(".replaced/**/a.pt")]
    assert os.name == "nt" or stat.S_IMODE((tmp_path / "desk/models").stat().st_mode) == 0o700


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *(".bashrc", ".ssh/authorized_keys", "other/.git/config", ".cache/huggingface/a.json"),
        *("other/conftest.py", "bin/ls", "Library/LaunchAgents/a.plist", "thesis.tex"),
        *("env/site-packages/a.txt", "linked/a.txt"),
    ],
)
def test_code_settings_and_the_user_s_own_files_send_the_job_home(run_away, tmp_path, name):
    write(tmp_path / "desk", own := {"thesis.tex": "the user's"})
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "desk/linked").symlink_to(tmp_path / "elsewhere")
    job = run_away({name: "theirs", "harmless.txt": "1"})
    assert (job.outcome, f"It has written ~/{name} on laptop" in job.told) == ("repeat", True)
    job.accept()
    assert read(tmp_path / "desk") == own | {"harmless.txt": "1"}
    assert not read(tmp_path / "elsewhere")


def test_a_path_to_such_a_file_sends_the_job_home(run_away, tmp_path):
    job = run_away({"models/a.pt": "1"}, {"best.txt": str(tmp_path / "laptop/models/a.pt")})
    assert (job.outcome, "paths in best.txt" in job.told) == ("repeat", True)
    assert not Path("best.txt").exists()
