"""The arithmetic of PyTorch's reduce operations, for dense and sparse tensors."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.data.peer_collectives import Collectives
from coterie.cluster.transport.data.peer_tensors import Combine

COMBINE: dict[str, Combine] = {
    "SUM": Tensor.add_,
    "AVG": Tensor.add_,
    "PREMUL_SUM": Tensor.add_,
    "PRODUCT": Tensor.mul_,
    "MIN": lambda total, part: torch.minimum(total, part, out=total),
    "MAX": lambda total, part: torch.maximum(total, part, out=total),
    "BAND": Tensor.bitwise_and_,
    "BOR": Tensor.bitwise_or_,
    "BXOR": Tensor.bitwise_xor_,
}


class Reduction:
    """A reduce operation among `size` ranks, given as a collective's options or as a `ReduceOp`."""

    def __init__(self, options: Any, size: int) -> None:
        op = getattr(options, "reduceOp", options)
        self.name: str = "SUM" if op is None else getattr(op, "op", op).name
        self.combine = COMBINE[self.name]
        self._size = size
        self._factor = float(op.__getstate__()[1]) if self.name == "PREMUL_SUM" else None

    def dtype_for(self, tensor: Tensor) -> torch.dtype:
        """Return the dtype to compute in, because the CPU has no arithmetic for some."""
        dtype = tensor.dtype
        if dtype.is_floating_point and self.name in ("BAND", "BOR", "BXOR"):
            raise RuntimeError(f"ReduceOp.{self.name} does not support {dtype}. Use integers.")
        if dtype in (torch.uint16, torch.uint32):
            return torch.int64
        return torch.float32 if dtype.is_floating_point and dtype.itemsize == 1 else dtype

    def scaled(self, vector: Tensor, in_place: bool = False) -> Tensor:
        """Return what a rank contributes to the reduction."""
        if self._factor is None:
            return vector
        return (vector if in_place else vector.clone()).mul_(self._factor)

    def finish(self, total: Tensor) -> None:
        """Turn a sum into an average if the operation asks for one."""
        if self.name == "AVG":
            is_integer = not (total.is_floating_point() or total.is_complex())
            total.div_(self._size, rounding_mode="trunc" if is_integer else None)


def sum_sparse(collectives: Collectives, call: str, tensor: Tensor) -> None:
    """Sum coalesced COO tensors in place, by gathering their indices and values."""
    payloads = collectives.agree(call, len(tensor.values()).to_bytes(8))
    counts = [int.from_bytes(payload) for payload in payloads]

    def gather(rows: Tensor) -> Tensor:
        gathered = rows.new_empty((sum(counts), *rows.shape[1:]))
        outputs = [part.view(-1) for part in gathered.split_with_sizes(counts)]
        collectives.all_gather(call, outputs, rows.contiguous().view(-1))
        return gathered

    indices = gather(tensor.indices().T).T
    values = gather(tensor.values())
    total = torch.sparse_coo_tensor(indices, values, tensor.shape, check_invariants=True)
    tensor.copy_(total.coalesce())
