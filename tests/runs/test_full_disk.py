"""A run that ends on a full disk keeps its results until there is space."""

from __future__ import annotations

import errno

import pytest

from coterie.cluster.transport.fetch.progress import check_free_space
from coterie.errors import JobError
from coterie.launch.processes.full_disk import is_disk_full
from coterie.runs import recorder
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.log import events


def run_with_failing_writes(folder, monkeypatch, on_write):
    write, attempts = checkpoint._write, []

    def write_unless_full(*args):
        attempts.append(args)
        if on_write(run, len(attempts)):
            raise OSError(errno.ENOSPC, "No space left on device")
        write(*args)

    monkeypatch.setattr(checkpoint, "_write", write_unless_full)
    monkeypatch.setattr(recorder, "SPACE_RETRY_S", 1e-3)
    with recorder.RunRecorder(folder) as run:
        run.start(events.Run(agents=1))
        run.save(CheckpointData(20, {"model.safetensors": b"weights"}, {"round": 20}))
        return run.finish("steps 20 reached 20")


def test_the_last_checkpoint_is_written_once_there_is_space(tmp_path, monkeypatch, capsys):
    end = run_with_failing_writes(tmp_path, monkeypatch, lambda run, number: number < 4)
    assert end.exit_code == 0
    assert checkpoint.newest_checkpoint(tmp_path).name == "step-20"
    assert capsys.readouterr().err.count("is waiting for") == 1


def test_an_interrupt_ends_the_wait_and_the_run_fails(tmp_path, monkeypatch):
    def interrupt_later(run, number):
        run.is_interrupted = number > 2
        return True

    end = run_with_failing_writes(tmp_path, monkeypatch, interrupt_later)
    assert (end.exit_code, "No space left" in end.summary["error"]) == (1, True)


def test_a_download_that_would_not_fit_counts_as_a_full_disk(tmp_path):
    with pytest.raises(JobError) as raised:
        check_free_space(tmp_path, 1 << 60, "a model", "Free some space.")
    assert is_disk_full(raised.value)
