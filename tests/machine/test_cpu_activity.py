from __future__ import annotations

import os
import subprocess

import pytest

from coterie.machine.processes.cpu_activity import ActivityMonitor, read_to_end


def test_a_process_that_only_waits_shows_no_activity() -> None:
    monitor = ActivityMonitor()
    process = subprocess.Popen(["sleep", "60"])
    try:
        assert not monitor.has_computed(process.pid)
    finally:
        process.kill()
        process.wait()
    assert not monitor.has_computed(process.pid), "it has ended"
    assert monitor.has_computed(os.getpid())


@pytest.mark.parametrize("is_active", [True, False])
def test_a_process_is_awaited_as_long_as_it_computes(
    monkeypatch: pytest.MonkeyPatch, is_active: bool
) -> None:
    monkeypatch.setattr(ActivityMonitor, "has_computed", lambda self, pid: is_active)
    pipe = subprocess.PIPE
    process = subprocess.Popen(["sh", "-c", "sleep 0.2; echo late"], stdout=pipe, text=True)
    if is_active:
        assert read_to_end(process, max_silence_s=0.01)[0] == "late\n"
    else:
        with pytest.raises(subprocess.TimeoutExpired):
            read_to_end(process, max_silence_s=0.01)
        assert process.returncode == -9
