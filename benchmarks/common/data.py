"""Locates the data sets that the benchmarks read."""

import os
from pathlib import Path

from benchmarks import ROOT

GSM8K = "https://github.com/openai/grade-school-math/raw/master/grade_school_math/data/train.jsonl"


def data_file(name: str, source: str) -> Path:
    """Find a file in $COTERIE_DATA, which is `data/` in the repository by default."""
    path = Path(os.environ.get("COTERIE_DATA") or ROOT / "data", name)
    if not path.is_file():
        raise FileNotFoundError(
            f"{path} does not exist. Download {source}, save it as {name} in a folder, and set "
            "COTERIE_DATA to the absolute path of that folder."
        )
    return path
