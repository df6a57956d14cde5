"""Runs the commands of the examples."""

from __future__ import annotations

import subprocess
from pathlib import Path

PATIENCE_S = 600.0
EXAMPLES = Path(__file__).parents[2] / "examples"


def output(process: subprocess.Popen[str]) -> str:
    """What a command prints that ends well; heavy imports take their time."""
    out, err = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, err
    return out
