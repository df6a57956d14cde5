"""`coterie run --invite` sends a file of its command line only if the user agrees."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.training import named_files, train
from coterie.config.job import dump_job

ARGUMENTS = "loop.py --config=settings.json --lr 0.1 --out new . empty"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that gives the inputs and the output of a command that starts no run."""
    jobs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_FORK", "off")
    monkeypatch.setattr(train, "run_job", lambda job, *_, **__: jobs.append(job))
    Path("loop.py").write_text("import coterie")
    Path("settings.json").write_text("{}")
    Path("empty").mkdir()

    def start(options, answer=None):
        monkeypatch.setattr(named_files, "_has_terminal", lambda: answer is not None)
        result = CliRunner().invoke(app, f"run {options} {ARGUMENTS}".split(), input=answer)
        assert result.exit_code == 0, result.output
        Path("runs/loop").mkdir(parents=True, exist_ok=True)
        Path("runs/loop/job.yaml").write_text(dump_job(jobs[-1]))
        return jobs[-1].engine.inputs, result.output

    return start


@pytest.mark.parametrize(
    ("answer", "inputs"), [("y\n", ["settings.json"]), ("\n", None), (None, None)]
)
def test_a_named_file_is_sent_only_with_consent(run, answer, inputs):
    found, output = run("--invite", answer)
    assert found == inputs
    assert "names settings.json, which" in output
    assert "--input settings.json" in output


@pytest.mark.parametrize("options", ["", "--invite --input .", "--invite --set agents.ship=false"])
def test_nothing_is_offered_without_a_need_or_a_way(run, options):
    assert "command line names" not in run(options, "y\n")[1]


def test_a_resumed_run_keeps_the_answer(run):
    run("--invite", "y\n")
    assert run("--resume", "n\n") == (["settings.json"], "")
