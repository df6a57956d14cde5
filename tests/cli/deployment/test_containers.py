import os

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.training import train as up
from coterie.launch.display import waiting
from coterie.runs.checkpoints import checkpoint
from coterie.runs.folder import liveness
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.log.event_log import EventLog


def invoke(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def test_only_a_loop_that_has_stopped_turning_is_unhealthy(tmp_path, monkeypatch):
    monkeypatch.setenv(liveness.VARIABLE, str(tmp_path / "missing" / "alive"))
    assert invoke("health").exit_code == 2
    monkeypatch.setenv(liveness.VARIABLE, str(tmp_path / "alive"))
    liveness.mark_alive()
    assert invoke("health").exit_code == 0
    os.utime(tmp_path / "alive", (0, 0))
    assert invoke("health").exit_code == 1
    monkeypatch.setattr(waiting, "RETRY_S", 0)
    waiting.wait_until([True, False, False].pop, "a run")
    assert invoke("health").exit_code == 0


@pytest.fixture
def start(desk, monkeypatch):
    """Runs the coordinator's command: its exit code, and what it has resumed if it has started."""

    def start(*words):
        resumed, job = [], desk.job(agents={"speeds": [2, 1]})
        monkeypatch.setattr(
            up, "run_job", lambda job, runs, resume, *_, **__: resumed.append(resume)
        )
        words = ("--agents", 0, "--listen", "127.0.0.2:0", "--runs", desk.runs, *words)
        return invoke("up", job, "--continue", *words).exit_code, resumed

    return start


def test_one_command_starts_resumes_and_finds_a_run_done(desk, start):
    folder = desk.runs / "small"
    assert start() == (0, [None])
    folder.mkdir(parents=True)
    checkpoint.save(folder, 1, {"model.safetensors": b""}, {})
    with exclusive_use(folder):
        assert start() == (2, [])
    (folder / ".in-use").write_text(f'{{"pid": {os.getpid()}}}')  # of a pod that was killed
    with EventLog(folder / "events.jsonl") as log:
        log.write("run", until={"steps": 30})
        assert start() == (0, [folder])
        log.write("stopped", ok=False)
        assert start() == (0, [folder])
        log.write("stopped", ok=True)
        assert start() == (0, [])
        assert start("--set", "until.steps=60") == (0, [folder])
        log.write("run", until={"steps": 60})
        assert start("--set", "until.steps=60") == (0, [folder])
    assert start("--resume") == (2, [])


def test_a_run_without_a_checkpoint_is_set_aside(desk, start):
    (desk.runs / "small").mkdir(parents=True)
    (desk.runs / "small" / "events.jsonl").write_text('{"seq": 0, "ki')
    assert start() == (0, [None])
    assert [log.parent.name for log in desk.runs.glob("*/events.jsonl")] == ["small-unsaved"]
