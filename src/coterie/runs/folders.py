"""Creates the folders of new runs, and lists the files that belong to a run."""

from __future__ import annotations

import re
from pathlib import Path

# What a run writes into its folder, besides checkpoints.
OWN_FILES = re.compile(
    r"job\.yaml|events\.jsonl|latest|graph\.json|(join|own|guest|coordinator)\.key|guests"
    r"|\.in-use|(agent-\d+|coordinator|hub|spare)\.log(\.1)?|best(-.+)?\.safetensors"
    r"|[\w-]+\.guest\.key|([\w-]+\.)?privacy\.json"
    r"|final\.safetensors|tracker-\w+\.(json|partial|log(\.1)?)|events\.out\.tfevents\..+"
    r"|terms\.json|\.save|\.stop|events\.index(\.[0-9a-f]{8})?"
    r"|\..+\.[0-9a-f]{8}\.partial"
)


def reserve_folder(runs: Path, name: str) -> Path:
    """Create the next free folder for a job's name. Concurrent calls get different ones.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as runs:
    ...     [reserve_folder(Path(runs), "digits").name for _ in range(3)]
    ['digits', 'digits-2', 'digits-3']
    """
    runs.mkdir(parents=True, exist_ok=True)
    numbered, folder = re.compile(re.escape(name) + r"-(\d+)"), runs / name
    while True:
        try:
            folder.mkdir()
            return folder
        except FileExistsError:
            taken = [int(m[1]) for path in runs.iterdir() if (m := numbered.fullmatch(path.name))]
            folder = runs / f"{name}-{max(taken, default=1) + 1}"
