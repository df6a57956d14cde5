from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from coterie.launch.start.coordinator_supervisor import STOP_SIGNALS, _CoordinatorSupervisor
from coterie.machine.processes.child_process import EXIT_MODEL_LOST, MAX_RESTARTS
from coterie.runs.checkpoints import checkpoint


def test_a_signal_during_a_restart_reaches_the_new_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = Mock(returncode=EXIT_MODEL_LOST), Mock()
    monkeypatch.setattr(_CoordinatorSupervisor, "_start", lambda *_: old)
    supervisor = _CoordinatorSupervisor(tmp_path, None)
    monkeypatch.setattr(supervisor, "_start", lambda *_: supervisor.interrupt() or new)
    assert supervisor.restart_if_needed(has_decided=True)
    new.send_signal.assert_called_once_with(STOP_SIGNALS[0])


@pytest.mark.parametrize(("saves", "num_restarts"), [(True, 20), (False, MAX_RESTARTS)])
def test_a_run_that_gets_further_is_always_restarted(
    saves: bool, num_restarts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_CoordinatorSupervisor, "_start", lambda *_: Mock(returncode=-9))
    monkeypatch.setattr("coterie.machine.processes.child_process.STABLE_AFTER_S", float("inf"))
    supervisor, results = _CoordinatorSupervisor(tmp_path, None), []
    for step in range(20):
        if saves:
            checkpoint.save(tmp_path, step, {"model.safetensors": b"weights"}, {})
        results.append(supervisor.restart_if_needed(has_decided=True))
    assert sum(results) == num_restarts
