"""An active wait ends with its condition or its time, or when the machine needs the core."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import pytest

from coterie.machine.processes import active_wait

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux waits actively.")


@pytest.mark.parametrize(
    ("load", "seconds", "expected"),
    [
        ("0.1 0.1 0.1 1/200 7", 1.0, 50),
        ("0.1 0.1 0.1 1/200 7", 0.0195, 21),
        ("0.1 0.1 0.1 99999/99999 7", 1.0, 7),
        ("unknown", 1.0, 1),
    ],
)
def test_the_number_of_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, load: str, seconds: float, expected: int
) -> None:
    (path := tmp_path / "loadavg").write_text(load)
    checks = []

    def is_done() -> bool:
        checks.append(None)
        return len(checks) == 50

    with monkeypatch.context() as patch:
        patch.setattr(active_wait.time, "perf_counter", itertools.count(0, 0.00101).__next__)
        active_wait.wait_actively(is_done, seconds, path)
    assert len(checks) == expected
