"""Computes the sketches by which `sync.drift` compares replicas that round differently.

Each value gets a fixed random sign, and is added to one of a few sums (a CountSketch, Charikar et
al. 2002). No matrix product is used, because a GPU may compute that with fewer bits.

Shape suffixes: S values of a slab, K its blocks, B values of a block, R numbers of a row.
"""

from __future__ import annotations

import hashlib
import math
import platform
from collections.abc import Sequence
from functools import cache

import numpy as np
import torch
from torch import Tensor

from coterie.machine.compute.host_copies import all_to_host, to_device
from coterie.sync.drift import NUM_PROJECTIONS, TensorSketch, encode_sketch
from coterie.training.checksums import BLOCK, CPU_SLAB, GPU_SLAB, flat_values

NUM_SIGNS = GPU_SLAB // BLOCK  # Blocks reuse them, in the same way on every device.
MAX_VALUE = 1e15  # The squares of larger values could overflow.


@cache
def describe_platform(device: torch.device) -> str:
    """Name what is known to change the rounding of a device's optimizer steps."""
    get_name = getattr(getattr(torch, device.type, None), "get_device_name", None)
    processor = f"{platform.machine()} ({torch.backends.cpu.get_cpu_capability()})"
    gpu = "" if device.type == "cpu" else f" and {get_name(device) if get_name else device.type}"
    return f"torch {torch.__version__} on {platform.system()} with {processor}{gpu}"


def sketch_of(tensors: Sequence[Tensor]) -> str:
    """Return the encoded sketch of some dense tensors, with one wait for their device."""
    vectors = [flat_values(each) for each in tensors]
    sketches = []
    for vector, row_R in zip(vectors, all_to_host([*map(_row, vectors)]), strict=True):
        num_invalid, square, *projections = row_R.tolist()
        eps = torch.finfo(vector.dtype).eps
        sketches.append(TensorSketch(len(vector), eps, num_invalid, math.sqrt(square), projections))
    return encode_sketch(sketches)


def _row(vector: Tensor) -> Tensor:
    """Return the number of invalid values, the squared norm and the projections."""
    signs = _signs(vector.device)
    limit = CPU_SLAB if vector.is_cpu else GPU_SLAB
    rows = [signs.new_zeros(2 + NUM_PROJECTIONS)]
    for start in range(0, len(vector), limit):
        slab_S = vector[start : start + limit].float()
        are_valid_S = slab_S.abs() < MAX_VALUE
        slab_S = slab_S.where(are_valid_S, 0.0)
        slab_KB = torch.nn.functional.pad(slab_S, (0, -len(slab_S) % BLOCK)).view(-1, BLOCK)
        first = start // BLOCK % NUM_SIGNS
        sums_B = (slab_KB * signs[first : first + len(slab_KB), None]).sum(0) * signs[-BLOCK:]
        totals = torch.stack([(~are_valid_S).sum().float(), slab_S.square().sum()])
        rows.append(torch.cat([totals, sums_B.view(-1, NUM_PROJECTIONS).sum(0)]))
    return torch.stack(rows).sum(0)


@cache
def _signs(device: torch.device) -> Tensor:
    """Return the signs of the blocks, followed by those of the positions in a block."""
    values = np.frombuffer(hashlib.shake_128(b"sketch").digest(NUM_SIGNS + BLOCK), np.uint8)
    return to_device(torch.from_numpy((values & 1).astype(np.float32) * 2 - 1), device)
