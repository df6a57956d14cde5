"""Which weights of a run are used."""

from __future__ import annotations

import pytest

from coterie.errors import CheckpointError
from coterie.runs.checkpoints.checkpoint import save
from coterie.runs.checkpoints.stored_weights import find_weights, newest_version
from coterie.runs.folder.run_lock import exclusive_use


def test_the_newest_good_ones_without_best(tmp_path):
    for step in (10, 20):
        save(tmp_path, step, {"model.safetensors": b"weights"}, {})
    assert find_weights(tmp_path).version == newest_version(tmp_path) == "20"
    assert "no best weights" in find_weights(tmp_path).note
    assert find_weights(tmp_path, "step-10").path.parent.name == "step-10"
    (tmp_path / "checkpoints/step-20/model.safetensors").write_bytes(b"damaged")
    found = find_weights(tmp_path, "latest")
    assert found.version == "10"
    assert "an earlier step" in found.note
    with pytest.raises(CheckpointError):
        find_weights(tmp_path, 20)


def test_none(tmp_path):
    assert newest_version(tmp_path) == ""
    with exclusive_use(tmp_path), pytest.raises(CheckpointError, match="Wait for its first"):
        find_weights(tmp_path)
    with pytest.raises(CheckpointError, match="stopped before it saved any"):
        find_weights(tmp_path)
