"""Files in other encodings are read where that changes nothing, and named otherwise."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError

TEXT = "name: small  # für Zoë\nbatch: 8\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_unicode_files_are_read(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "job.yaml"
    path.write_bytes(TEXT.replace("small", "zoë").encode(encoding))
    assert read_mapping(path, "job") == {"name": "zoë", "batch": 8}


def test_accents_in_comments_are_read_in_any_encoding(tmp_path: Path) -> None:
    path = tmp_path / "job.yaml"
    path.write_bytes(TEXT.encode("cp1252"))
    assert read_mapping(path, "job") == {"name": "small", "batch": 8}


def test_accents_in_values_name_the_encoding(tmp_path: Path) -> None:
    path = tmp_path / "job.yaml"
    path.write_bytes(TEXT.replace("batch: 8", "root: Daten/Zoë").encode("cp1252"))
    with pytest.raises(JobError, match=r"line 2 .* may be in .*cp1252 \(.*\): 'root: Daten/Zoë'"):
        read_mapping(path, "job")
