"""Comparison of the tensors that a federation never sends: frozen parameters and buffers.

A hash would tell apart honest machines that round differently, for example in a table of sines.
Each tensor is therefore summarised by its norm and by two fixed random projections.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from coterie.runs.log.event_text import join_some, printable
from coterie.tasks.keras import KerasParts

Fingerprint = tuple[float, float, float]

TOLERANCE = 1e-5  # relative to the norm; float32 rounds at 1e-7
_CHUNK = 1 << 16


def fingerprints(model: nn.Module, trained: Collection[str]) -> dict[str, Fingerprint]:
    """Summarise each parameter and buffer of a model whose name is not in `trained`."""
    generators = {id(state) for state in KerasParts(model).generator_states}
    return {
        name: fingerprint(values)
        for name, values in (*model.named_parameters(), *model.named_buffers())
        if name not in trained and id(values) not in generators
    }


def differing(expected: Mapping[str, Sequence[float]], found: Mapping[str, Fingerprint]) -> str:
    """Name the tensors that differ or are missing on one side. The text is empty if none do.

    >>> differing(fingerprints(nn.Linear(2, 2), ["bias"]), fingerprints(nn.Linear(2, 2), ["bias"]))
    'weight'
    """

    def agrees(name: str) -> bool:
        if name not in expected or name not in found:
            return False
        return math.dist(expected[name], found[name]) <= TOLERANCE * found[name][0]

    names = [name for name in {**found, **expected} if not agrees(name)]
    return printable(join_some(names, ", ")) if names else ""


def fingerprint(values: Tensor) -> Fingerprint:
    """Summarise one tensor."""
    values = values.detach().to_dense()
    flat = (torch.view_as_real(values) if values.is_complex() else values).flatten()
    squares = 0.0
    projections = torch.zeros(2, dtype=torch.float64)
    chunk_factors = np.random.RandomState(1)
    for chunk in torch.split(flat, _CHUNK):
        chunk = chunk.cpu().double().nan_to_num(0.0, 1.0, -1.0).clamp(-1e100, 1e100)
        squares += float(chunk @ chunk)
        factors = torch.from_numpy(chunk_factors.uniform(1, 2, 2))
        projections += factors * (_directions()[:, : len(chunk)] @ chunk)
    # Rounded, since the last digits depend on the number of threads, and are part of the terms.
    norm, first, second = (float(f"{x:.8g}") for x in (math.sqrt(squares), *projections.tolist()))
    return norm, first, second


@functools.cache
def _directions() -> Tensor:
    """Return fixed random directions. NumPy keeps `RandomState` stable across releases."""
    return torch.from_numpy(np.random.RandomState(0).uniform(-1, 1, (2, _CHUNK)))
