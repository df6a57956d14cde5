"""Tensors between stages arrive as they were sent."""

from __future__ import annotations

import pytest
import torch

from coterie.serving.stages.stage import pack_tensors, unpack_tensors


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64, torch.bool])
@pytest.mark.parametrize("shape", [(), (3,), (2, 0, 4), (2, 3, 4)])
def test_values_types_and_shapes_are_kept(dtype, shape):
    sent = {"a": torch.ones(shape).to(dtype), "b": torch.arange(6).reshape(2, 3).T}
    received = unpack_tensors([memoryview(bytes(frame)) for frame in pack_tensors(sent)])
    assert received.keys() == sent.keys()
    for name, tensor in sent.items():
        assert (received[name].dtype, received[name].shape) == (tensor.dtype, tensor.shape)
        assert torch.equal(received[name], tensor)
