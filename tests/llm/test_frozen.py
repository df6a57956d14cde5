"""Frozen weights compute like the float32 values that they stand for."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F

from coterie.llm.quantization import frozen

CPU = torch.device("cpu")
OPERATIONS = {
    "linear": lambda x, w: F.linear(x[None], w, x[0]),
    "addmm": lambda x, w: torch.addmm(x[0], x, w),
    "matmul": lambda x, w: x @ w,
    "embedding": lambda x, w: x * F.embedding(torch.tensor([4, 0, 4]), w),
    "others": lambda x, w: x @ torch.cat([w, w.T], 1),
}


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("stored", [torch.bfloat16, torch.float16])
def test_sixteen_bits_are_exact_in_uneven_slices(name, stored, monkeypatch):
    monkeypatch.setattr(frozen, "_split", lambda values, device: values.split(3))
    values, inputs = torch.randn(7, 7).to(stored), torch.randn(3, 7, requires_grad=True)
    results = []
    for weight in (frozen.freeze(values, 16, torch.float32, CPU), values.float()):
        outputs = OPERATIONS[name](inputs, weight)
        results.append((outputs, torch.autograd.grad(outputs.tanh().sum(), inputs)))
    torch.testing.assert_close(*results)


def test_a_change_is_refused_rather_than_lost():
    with pytest.raises(RuntimeError, match="cannot be changed"):
        frozen.freeze(torch.eye(2), 16, torch.float32, CPU).mul_(2)
