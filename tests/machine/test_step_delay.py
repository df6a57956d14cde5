"""The delay of a step counts what an exchange takes from it, and not what a CPU quota takes."""

import sys

import pytest
import torch

from coterie.machine.compute import step_delay


@pytest.mark.skipif(sys.platform != "linux", reason="reads the statistics of Linux's scheduler")
def test_a_quota_that_is_set_after_the_start_is_no_delay(tmp_path, monkeypatch):
    statistics = tmp_path / "schedstat"
    statistics.write_text("0 0 0")
    monkeypatch.setattr(step_delay, "best_device", lambda: "cpu")
    monkeypatch.setattr(step_delay, "granted_cores", torch.get_num_threads)
    delay = step_delay.StepDelay()

    monkeypatch.setattr(step_delay, "granted_cores", lambda: torch.get_num_threads() / 2)
    with statistics.open("rb") as file:
        monkeypatch.setattr(step_delay, "_open_statistics", lambda _: file.fileno())
        with delay.measuring():
            # The thread runs for 2 s and waits for 3 s, of which the quota explains 2 s.
            statistics.write_text("2000000000 3000000000 1")

    assert delay.take_s(compute_s=5.0) == pytest.approx(1.0)
