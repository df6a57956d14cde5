"""Loads a model of any family whole, and chooses the families that CI splits."""

from __future__ import annotations

import pytest
import torch

from tests.libraries.families import FAMILIES, transformers


def in_ci(*names):
    return [n if n in names else pytest.param(n, marks=pytest.mark.slow) for n in FAMILIES]


def whole_model(name, folder):
    model_class = getattr(transformers, FAMILIES[name].architecture)
    return model_class.from_pretrained(folder, dtype=torch.float32, experts_implementation="eager")
