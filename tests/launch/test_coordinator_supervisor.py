from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from coterie.errors import TrainingError
from coterie.launch.start import coordinator_supervisor
from coterie.launch.start.coordinator_supervisor import STOP_SIGNALS, _CoordinatorSupervisor
from coterie.machine.processes.child_process import EXIT_MODEL_LOST, EXIT_PARKED, MAX_RESTARTS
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


@pytest.mark.parametrize(
    ("first_code", "second_kind", "is_split", "expected"),
    [
        (EXIT_PARKED, "run", False, ["", "restart"]),
        (EXIT_MODEL_LOST, "run", False, ["", "restart"]),
        (EXIT_MODEL_LOST, "decision", False, ["", "restart", "take over"]),
        (-9, "coordinator", False, ["", "take over", "take over"]),
        (EXIT_MODEL_LOST, "run", True, ["", "restart", "restart"]),
    ],
)
def test_a_coordinator_takes_over_only_from_one_that_has_begun_to_train(
    first_code, second_kind, is_split, expected, tmp_path, monkeypatch
):
    modes = []
    codes = iter([first_code, -9, 1])

    def start(self, resume, mode=""):
        modes.append(mode)
        return Mock(returncode=next(codes))

    events = [[{"seq": 0, "kind": "decision"}], [{"seq": 1, "kind": second_kind}], []]
    monkeypatch.setattr(coordinator_supervisor, "follow", Mock(side_effect=events))
    monkeypatch.setattr(_CoordinatorSupervisor, "_start", start)
    monkeypatch.setattr(_CoordinatorSupervisor, "wait_for_error_output", lambda self: "")
    with pytest.raises(TrainingError, match="Resume from the last checkpoint"):
        coordinator_supervisor.supervise_run(tmp_path, None, print, is_split=is_split)
    assert modes == expected
