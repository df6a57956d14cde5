"""Loads a model of any family whole, and marks the cases of a sweep of families."""

from __future__ import annotations

import pytest
import torch

from tests.libraries.families import FAMILIES, transformers


def sweep(families, representative):
    """Return a case for each family. Only the representative one runs on every change."""
    marks = [pytest.mark.slow, pytest.mark.sweep]
    return [pytest.param(name, marks=[] if name == representative else marks) for name in families]


def whole_model(name, folder):
    model_class = getattr(transformers, FAMILIES[name].architecture)
    return model_class.from_pretrained(folder, dtype=torch.float32, experts_implementation="eager")
