from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from coterie.launch.coordinator_supervisor import STOP_SIGNALS, _CoordinatorSupervisor
from coterie.machine.child_process import EXIT_MODEL_LOST


def test_a_signal_during_a_restart_reaches_the_new_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = Mock(returncode=EXIT_MODEL_LOST), Mock()
    monkeypatch.setattr(_CoordinatorSupervisor, "_start", lambda *_: old)
    supervisor = _CoordinatorSupervisor(tmp_path, None)
    monkeypatch.setattr(supervisor, "_start", lambda *_: supervisor.interrupt() or new)
    assert supervisor.restart_if_needed(has_decided=True)
    new.send_signal.assert_called_once_with(STOP_SIGNALS[0])
