"""A manifest names plain files beside it, and damaged ones are reported as such."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from coterie.errors import CheckpointError
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.manifest import META_FILE, _hash_line, digest

FILES = {"model.safetensors": b"weights"}


def rewrite(folder: Path, **changes: Any) -> None:
    """Change parts of a manifest, and seal it again."""
    path = folder / META_FILE
    document = {**json.loads(path.read_text()), **changes}
    del document["sha256"]
    head = json.dumps(document).removesuffix("}").encode()
    path.write_bytes(head + _hash_line(head))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return checkpoint.save(tmp_path, 3, FILES, {})


@pytest.mark.parametrize("name", ["/dev/zero", "../../latest", "/etc/hostname", "a/../b", "", "."])
def test_files_elsewhere_are_not_read(folder: Path, name: str) -> None:
    rewrite(folder, files={name: {"bytes": 1, "sha256": digest(b"")}})
    with pytest.raises(CheckpointError, match="not a valid name for a file inside the checkpoint"):
        checkpoint.load(folder)


def test_devices_and_pipes_are_not_opened(folder: Path) -> None:
    entry = {"bytes": 1, "sha256": digest(b"")}
    os.symlink("/dev/zero", folder / "zero")
    os.mkfifo(folder / "pipe")
    for name in ("zero", "pipe"):
        rewrite(folder, files={name: entry})
        with pytest.raises(
            CheckpointError, match=f"{name} cannot be read: it is not a regular file"
        ):
            checkpoint.load(folder)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"files": None}, "at files"),
        ({"files": {"a": 3}}, r"at files\.a"),
        ({"files": {"a": {"bytes": "3", "sha256": ""}}}, r"at files\.a\.bytes"),
        ({"step": "3"}, "at step"),
        ({"meta": []}, "at meta"),
    ],
    ids=str,
)
def test_a_manifest_of_another_form_is_reported(
    folder: Path, changes: dict[str, Any], found: str
) -> None:
    rewrite(folder, **changes)
    with pytest.raises(CheckpointError, match=rf"{META_FILE} is damaged: .* manifest \({found}"):
        checkpoint.load(folder)


@pytest.mark.parametrize("head", [b"[" * 100_000, b'{"step": ' + b"9" * 5000, b"no JSON", b"\xff"])
def test_a_sealed_text_that_is_no_manifest_is_reported(folder: Path, head: bytes) -> None:
    (folder / META_FILE).write_bytes(head + _hash_line(head))
    with pytest.raises(CheckpointError, match=f"{META_FILE} is damaged"):
        checkpoint.load(folder)
