"""The handle through which a test configures the emulated GPU and reads its counts."""

from __future__ import annotations

import gc
import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import emulated_device
import pytest

from tests.support.emulated_cuda import variables


@dataclass
class Counts:
    """What the device did in a block of code, or between two optimizer steps."""

    launches: int = 0
    waits: int = 0
    to_host_bytes: int = 0
    to_device_bytes: int = 0
    peak_bytes: int = 0  # of a block: above the memory at its start; of a step: since the start
    places: Counter[str] = field(default_factory=Counter)  # the waits of each line of code
    attention: Counter[str] = field(default_factory=Counter)  # "fused" and "math" calls


@dataclass
class EmulatedGpu:
    """The GPUs of the test's process and of the processes that it starts."""

    monkeypatch: pytest.MonkeyPatch

    def configure(self, **options: object) -> None:
        """Change options until the test ends, such as `mib=64` or `major=7`."""
        for name, value in variables(**options).items():
            self.monkeypatch.setenv(name, value)
        gc.collect()
        emulated_device.empty_cache()
        emulated_device.configure()

    @contextmanager
    def count(self) -> Iterator[Counts]:
        """Yield counts that are filled in when the block ends."""
        counts = Counts()
        emulated_device.reset_peak()
        emulated_device.places.clear()
        emulated_device.attention.clear()
        before = emulated_device.counts()
        yield counts
        after = emulated_device.counts()
        vars(counts).update(_differences(before, after))
        counts.peak_bytes = after["peak_bytes"] - before["allocated_bytes"]
        counts.places.update(emulated_device.places)
        counts.attention.update(emulated_device.attention)

    @staticmethod
    def logged_steps(folder: Path) -> list[list[Counts]]:
        """Return the counts of each process's steps after its first, from the option `log`."""
        logs = [map(json.loads, log.read_text().splitlines()) for log in sorted(folder.iterdir())]
        return [[_step(before, after) for before, after in pairwise(log)] for log in logs]


def _differences(before: dict, after: dict) -> dict[str, int]:
    return {name: after[name] - before[name] for name in emulated_device.COUNTERS}


def _step(before: dict, after: dict) -> Counts:
    places = Counter(after["places"])
    return Counts(**_differences(before, after), peak_bytes=after["peak_bytes"], places=places)
