"""A tracker that raises, dies or hangs costs a warning, and nothing else."""

import functools
import sys
import threading

import pytest

from coterie.runs import tracker_processes
from coterie.runs.tracker_processes import TrackerProcesses
from tests.support.tracked_runs import tensorboard_of, train

pytestmark = pytest.mark.processes

FAULTY = """
import os, pathlib, sys, time
from coterie.monitor.trackers import __main__ as process
process.TRACKERS["tensorboard"], process.SILENCE_S = lambda run: {}, {}
process.main(sys.argv[1], pathlib.Path(sys.argv[2]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "silence_s", "reason"),
    [
        ("1 / 0", 60, "ZeroDivisionError"),
        ("os._exit(7)", 60, "its process ended with code 7"),
        ("time.sleep(600)", 0.1, "no response for 0.1 s"),
    ],
)
def test_a_run_learns_the_same(tmp_path, monkeypatch, capsys, fault, silence_s, reason):
    command = [sys.executable, "-c", FAULTY.format(fault, silence_s)]
    faulty = functools.partial(TrackerProcesses, command=command)
    monkeypatch.setattr("coterie.launch.start.choose_trainer.TrackerProcesses", faulty)
    result = train(tmp_path, track="tensorboard")
    assert (result.exit_code, result.summary["metrics"]) == (0, train(tmp_path).summary["metrics"])
    warnings = capsys.readouterr().err
    assert warnings.count(f"tensorboard failed: {reason}") == 1
    assert f"coterie track {result.folder} tensorboard" in warnings


def test_a_tracker_is_started_again(tmp_path, monkeypatch):
    has_failed = threading.Event()
    monkeypatch.setattr(tracker_processes, "_warn", lambda text: has_failed.set())
    command = [sys.executable, "-c", "import sys; open(sys.argv[2] + '/server')"]
    trackers = TrackerProcesses(tmp_path, ["mlflow"], command)
    assert has_failed.wait(60)
    (tmp_path / "server").touch()
    assert trackers.close() == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows delivers no SIGTERM")
def test_a_tracker_outlives_the_sigterm_that_a_scheduler_sends_to_all_processes(tmp_path, capsys):
    pytest.importorskip("tensorboard")
    folder = train(tmp_path).folder
    terminated = "os.kill(os.getpid(), 15) or process.TensorBoard(run)"
    command = [sys.executable, "-c", FAULTY.format(terminated, 60)]
    assert TrackerProcesses(folder, ["tensorboard"], command).close() == []
    assert "failed" not in capsys.readouterr().err
    assert tensorboard_of(folder).Scalars("train/loss")[-1].step == 6


def test_the_warning_about_a_tracker_hides_its_password(tmp_path, capsys):
    line = f"{tracker_processes.ERROR_PREFIX}cannot open postgresql://ann:s3cret@db/runs"
    command = [sys.executable, "-c", f"raise SystemExit({line!r})"]
    assert TrackerProcesses(tmp_path, ["mlflow"], command).close() == ["mlflow"]
    assert "cannot open postgresql://***@db/runs. See" in capsys.readouterr().err
