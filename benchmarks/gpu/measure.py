"""Runs a command on an emulated card, and returns the counts of its last optimizer steps."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import emulated_cuda

CARDS = ("T4", "4090")
Figures = dict[str, float]


class OutOfMemory(Exception):
    """The command needs more memory than the card has."""


def run_on_card(
    command: Sequence[object],
    folder: Path,
    card: str,
    num_steps: int | range | None,
    variables: Mapping[str, str] | None = None,
) -> list[Figures]:
    """Return the means over the last `num_steps` steps, for each process that has taken more.

    None stands for the later half of a process's steps, such as the second of two epochs. A range
    selects steps by their index, and must leave out the first one.
    Large kernels are priced but not computed. The peak memory is that of the whole process.
    """
    with TemporaryDirectory() as name:
        logs = Path(name, "log")
        env = emulated_cuda.environment(**emulated_cuda.CARDS[card], hollow=True, log=logs)
        env |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"}
        env |= {"HF_HUB_DISABLE_TELEMETRY": "1"}
        env |= {"COTERIE_DISCOVERY": "off", "XDG_CONFIG_HOME": name, "HF_HOME": name}
        env |= variables or {}
        words = [*map(str, command)]
        ended = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True)
        if ended.returncode:
            kind = OutOfMemory if "out of memory" in ended.stderr else RuntimeError
            raise kind(f"{' '.join(words)} failed:\n{ended.stdout[-2000:]}{ended.stderr[-4000:]}")
        processes = [[*map(json.loads, log.read_text().splitlines())] for log in logs.iterdir()]
    if isinstance(num_steps, range):
        return [_means(steps[num_steps.start - 1 : num_steps.stop]) for steps in processes]
    if num_steps is None:
        return [_means(steps[len(steps) // 2 - 1 :]) for steps in processes]
    return [_means(steps[-num_steps - 1 :]) for steps in processes if len(steps) > num_steps]


def _means(totals: Sequence[Mapping[str, int]]) -> Figures:
    def mean(name: str) -> float:
        return (totals[-1][name] - totals[0][name]) / (len(totals) - 1)

    return {
        "steps": len(totals) - 1,
        "modelled_ms": mean("modelled_ns") / 1e6,
        "busy_share": mean("busy_ns") / mean("modelled_ns"),
        **{name: mean(name) for name in ("launches", "waits", "stalls")},
        "peak_mib": max(each["peak_bytes"] for each in totals) / 2**20,
    }
