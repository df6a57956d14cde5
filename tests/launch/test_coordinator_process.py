"""How signals reach the coordinator."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from coterie.launch.coordinator_process import CoordinatorProcess
from coterie.machine.signals import GRACEFUL_STOP_SIGNAL


def test_a_signal_does_not_interrupt_a_decision(tmp_path) -> None:
    """A handler may run at any point, also within the coordinator's methods."""
    reasons: list[str] = []
    process: Any = SimpleNamespace(
        coordinator=SimpleNamespace(
            stop=reasons.append, run=SimpleNamespace(is_save_requested=False)
        ),
        _run_folder=tmp_path,
        _is_stop_requested=False,
    )
    CoordinatorProcess._on_signal(process, GRACEFUL_STOP_SIGNAL)
    assert reasons == []
    CoordinatorProcess._handle_requests(process)
    CoordinatorProcess._handle_requests(process)
    assert reasons == ["interrupted"]
