"""The test samples that `coterie predict RUN` answers."""

from __future__ import annotations

from collections import UserDict
from types import SimpleNamespace

import pytest
import torch

from coterie.errors import JobError
from coterie.serving.outputs import predictions as held_out


def test_a_task_without_test_samples_needs_a_file(monkeypatch, tmp_path):
    source = SimpleNamespace(
        name="pole", spec="of a task that learns by acting", root=".", job=None, is_run=False
    )
    monkeypatch.setattr(held_out.Source, "find", lambda run, runs: source)
    monkeypatch.setattr(held_out, "TorchModel", SimpleNamespace)
    monkeypatch.setattr(held_out, "from_spec", lambda name, spec, root: object())
    with pytest.raises(JobError, match="No input file was given"):
        next(held_out.predict_test_samples(SimpleNamespace(), "pole", tmp_path))


def test_targets_come_from_any_mapping_and_unlabelled_rows_get_no_class():
    batch = UserDict(input_ids=torch.ones(3, 2), labels=torch.tensor([1, 0, -1]))
    assert held_out._targets(batch, ("no", "yes")) == ["yes", "no", -1]
