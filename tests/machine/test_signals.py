from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.machine.processes.signals import call_on_interrupt

SRC = Path(__file__).parents[3] / "src"
LONG_CALL = """
import hashlib
from coterie.machine.processes.signals import call_on_interrupt

with call_on_interrupt(lambda: None):
    print("computes", flush=True)
    hashlib.pbkdf2_hmac("sha256", b"", b"", 10**9)  # for minutes, without returning to Python
"""


def test_ctrl_c_is_answered_while_one_call_takes_long() -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", LONG_CALL],
        env={**os.environ, "PYTHONPATH": str(SRC)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline() == "computes\n"
    process.send_signal(signal.SIGINT)
    assert "again to stop without saving" in process.stderr.readline()
    process.kill()
    process.communicate()


@pytest.mark.parametrize(
    ("numbers", "num_calls"),
    [([signal.SIGTERM] * 3, 1), ([signal.SIGINT] * 2, 2), ([signal.SIGTERM, signal.SIGINT], 2)],
)
def test_only_ctrl_c_can_be_repeated(numbers: list[int], num_calls: int) -> None:
    calls: list[None] = []
    with call_on_interrupt(lambda: calls.append(None)):
        for number in numbers:
            signal.raise_signal(number)
    assert len(calls) == num_calls
