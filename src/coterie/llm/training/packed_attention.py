"""Attends within all examples of a packed row in one call, where PyTorch has a kernel for that."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from itertools import accumulate

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.torch_device import is_out_of_memory

CAUSAL_WINDOW = (-1, 0)
PROBE_LENGTHS = (3, 5)
TOLERANCE = 0.05  # for outputs of about 1 in 16 bits


def has_packed_kernel(query: Tensor, value: Tensor, dtype: torch.dtype) -> bool:
    """Return whether inputs for which flash attention works can also be packed."""
    if not query.is_cuda or query.shape[0] != 1 or query.shape[3] != value.shape[3]:
        return False
    return _gives_plain_result(query.device, dtype, query.shape[3])


def attend_packed(
    inputs: Sequence[Tensor], lengths: tuple[int, ...], scale: float | None
) -> Tensor:
    """Return causal attention as (1, tokens, heads, size), for inputs (1, heads, tokens, size)."""
    from torch.nn.attention.varlen import varlen_attn

    rows = [each.squeeze(0).transpose(0, 1) for each in inputs]
    query, key, value = (each if each.stride(-1) == 1 else each.contiguous() for each in rows)
    starts = _starts(lengths, query.device)
    sizes = (starts, starts, max(lengths), max(lengths))
    output = varlen_attn(
        query, key, value, *sizes, scale=scale, window_size=CAUSAL_WINDOW, enable_gqa=True
    )
    assert isinstance(output, Tensor)
    return output[None]


@functools.cache
@torch.no_grad()
def _gives_plain_result(device: torch.device, dtype: torch.dtype, head_size: int) -> bool:
    """Try the kernel, because releases of PyTorch differ in whether they have it, and for what."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(1, num_heads, sum(PROBE_LENGTHS), head_size) for num_heads in (4, 2, 2)]
    inputs = [torch.randn(shape, generator=generator, device="cpu") for shape in shapes]
    try:
        found = attend_packed([each.to(device, dtype) for each in inputs], PROBE_LENGTHS, None)
    except (ImportError, TypeError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        return False
    examples = zip(*(torch.split(each, [*PROBE_LENGTHS], dim=2) for each in inputs), strict=True)
    parts = [
        F.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)
        for query, key, value in examples
    ]
    expected = torch.cat(parts, dim=2).transpose(1, 2)
    return torch.allclose(found.cpu().float(), expected, rtol=0, atol=TOLERANCE)


@functools.lru_cache(maxsize=16)  # All blocks of a pass use the same tensor.
def _starts(lengths: tuple[int, ...], device: torch.device) -> Tensor:
    with torch.inference_mode(False):
        return to_device(torch.tensor([0, *accumulate(lengths)], dtype=torch.int32), device)
