"""Knows the files that earlier releases wrote or pinned, and that current runs do not."""

from __future__ import annotations

from pathlib import Path

# Folders beside the records of a script's files. They are deleted with the records.
FORMER_RECORD_FOLDERS = ("copied", "moves")


def formerly_pinned_files(model_folder: Path) -> list[Path]:
    """Return the files whose digest earlier runs stored as the revision of a local base model."""
    return sorted(model_folder.glob("*.safetensors"))
