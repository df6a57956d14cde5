import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.training import train


@pytest.mark.parametrize(
    ("words", "passed", "warning"),
    [
        ("train.py --memory 4", "--memory 4", ""),
        ("train.py --exact", "--exact", "--exact is passed to the script"),
        ("train.py --seed 1", "--seed 1", ""),
        ("--exact -- train.py --seed 1", "--seed 1", ""),
        ("train.py --wait=2", "--wait=2", "--wait is passed to the script"),
        ("--runs runs.py --wait 2 train.py", "", ""),
    ],
)
def test_everything_after_a_script_belongs_to_it(words, passed, warning, tmp_path, monkeypatch):
    jobs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(train, "run_job", lambda job, *_, **__: jobs.append(job))
    (tmp_path / "train.py").write_text("parser.add_argument('--memory')")
    output = CliRunner().invoke(app, f"up --listen 127.0.0.1:0 {words}").output
    assert jobs[0].script.args == passed.split()
    assert warning in output if warning else "Warning" not in output
