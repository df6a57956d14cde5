"""Gradients of every kind survive the way through a flat vector."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from coterie.training import parameter_vector as freed_memory
from coterie.training.parameter_vector import ParameterVector

CONV = torch.ones(2, 3, 2, 2).contiguous(memory_format=torch.channels_last)
KINDS: dict[str, Tensor] = {
    "dense": torch.ones(2, 3),
    "scalar": torch.tensor(1.0),
    "empty": torch.ones(0, 2),
    "complex": torch.ones(3, dtype=torch.complex64),
    "half": torch.ones(2, dtype=torch.float16),
    "double": torch.ones(2, dtype=torch.float64),
    "channels-last": CONV,
}


def vector_of(values: Tensor) -> tuple[nn.Parameter, ParameterVector]:
    parameter, odd, end = (nn.Parameter(v.clone()) for v in (values, torch.ones(1), torch.ones(1)))
    return parameter, ParameterVector([("odd", odd), ("p", parameter), ("end", end)])


@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"empty"}))
def test_a_gradient_comes_back_as_it_was(kind: str) -> None:
    parameter, vector = vector_of(KINDS[kind])
    parameter.grad = gradient = torch.randn_like(parameter.detach())
    vector.set_gradient(vector.gradient())
    assert parameter.grad is not gradient
    assert torch.equal(parameter.grad, gradient)
    assert parameter.grad.stride() == parameter.stride()


@pytest.mark.parametrize("kind", KINDS)
def test_parameters_come_back_as_they_were(kind: str) -> None:
    _, vector = vector_of(KINDS[kind])
    values_N = torch.randn(vector.layout.size, dtype=vector.dtype).half().to(vector.dtype)
    vector.load(values_N)
    assert torch.equal(vector.values(), values_N)
    assert all(torch.equal(values, own) for own, values in vector.split(values_N))


def test_a_sparse_gradient_stays_sparse_also_where_this_member_had_none() -> None:
    table = nn.Embedding(4, 2, sparse=True)
    vector, other = (ParameterVector([("t", table.weight)], [table.weight]) for _ in range(2))
    table(torch.tensor([1, 1, 3])).sum().backward()
    expected, sent_N = table.weight.grad, vector.gradient()
    assert expected is not None
    table.weight.grad = None
    other.set_gradient(sent_N + other.gradient())
    assert table.weight.grad is not None
    assert table.weight.grad.is_sparse
    assert torch.equal(table.weight.grad.to_dense(), expected.to_dense())
    assert table.weight.grad._nnz() == 2


@pytest.mark.parametrize("own", [None, 0.0, -0.0])
def test_only_a_gradient_that_no_member_has_is_none(own: float | None) -> None:
    parameter, vector = vector_of(torch.ones(2))
    parameter.grad = None if own is None else torch.full((2,), own)
    vector.set_gradient(vector.gradient() + vector.no_gradient())
    assert (parameter.grad is None) == (own is None)


@pytest.mark.parametrize(
    ("freed_bytes", "available_bytes", "num_returns"),
    [(150, 10_000, 5), (500, 10_000, 2), (500, 700, 5)],
    ids=["gradients", "activations", "little to spare"],
)
def test_activations_are_kept_while_there_is_memory_to_spare(
    monkeypatch, freed_bytes, available_bytes, num_returns
):
    returned = []
    monkeypatch.setattr(freed_memory, "return_freed_memory", lambda: returned.append(freed_bytes))
    monkeypatch.setattr(freed_memory, "_resident_bytes", lambda: 10_000 - sum(returned))
    monkeypatch.setattr(freed_memory, "memory_available_bytes", lambda: available_bytes)
    gradients = freed_memory.FreedGradients(num_bytes=100)
    for _ in range(5):
        gradients.give_back()
    assert len(returned) == num_returns
