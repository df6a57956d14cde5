"""Environments that count their steps, and can sleep in each like a slow simulator."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import gymnasium

GAME = "simple_speaker_listener_v4"
num_steps = 0  # in this process


def make(name: str, sleep_s: float = 0.0, counts: str = "") -> Any:
    """Create an environment. Each step adds a byte to this process's file in `counts`."""
    environment: Any
    if name == GAME:
        from mpe2.simple_speaker_listener_v4 import parallel_env

        environment = parallel_env()
    else:
        environment = gymnasium.make(name, disable_env_checker=True)
    step = environment.step
    file = Path(counts, str(os.getpid())).open("ab", buffering=0) if counts else None  # noqa: SIM115

    def slow_step(action: Any) -> Any:
        global num_steps
        num_steps += 1
        if file:
            file.write(b".")
            time.sleep(sleep_s)
        return step(action)

    environment.step = slow_step
    return environment
