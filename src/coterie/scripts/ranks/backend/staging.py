"""Presents the tensors of one operation as contiguous vectors in main memory."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_internals import awaited

THREAD_SAFE_DEVICES = ("cpu", "cuda")


class Staging:
    """Copies a tensor only if necessary, and remembers where the results belong.

    `settle` waits for earlier collectives that write to a tensor, before its values are copied.
    """

    def __init__(self, settle: Callable[[Tensor], None]) -> None:
        self._settle = settle
        self.outputs: list[Tensor] = []
        self.is_thread_safe = True  # whether any thread may call `write_back`
        self._copies: list[tuple[Tensor, Tensor, Any]] = []

    def read(self, tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return the values of an input."""
        plain = _plain(tensor)
        if not _is_usable(plain, dtype):
            self._settle(plain)
            plain = torch.empty(plain.shape, dtype=dtype or plain.dtype, device="cpu").copy_(plain)
        return plain.view(-1)

    def write(self, tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return a vector to fill with the values of an output."""
        return self._stage_output(tensor, dtype, keeps_values=False)

    def update(self, tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return a vector for a tensor that is both input and output."""
        return self._stage_output(tensor, dtype, keeps_values=True)

    def update_sparse(self, tensor: Tensor) -> Tensor:
        """Return a coalesced copy of a sparse tensor that is both input and output."""
        self.outputs.append(tensor)
        self._settle(tensor)
        self._copy_later(tensor, copy := tensor.detach().to("cpu", copy=True).coalesce())
        return copy

    def writes_to(self, tensor: Tensor) -> bool:
        """Return whether an output shares its storage with a tensor."""
        return _storage_id(tensor) in map(_storage_id, self.outputs)

    def write_back(self) -> None:
        """Copy the results into the script's tensors. Further calls do nothing."""
        while self._copies:
            target, source, stream = self._copies[0]
            with stream, torch.inference_mode(target.is_inference()), torch.no_grad():
                target.copy_(source)
            del self._copies[0]

    def _stage_output(
        self, tensor: Tensor, dtype: torch.dtype | None, keeps_values: bool
    ) -> Tensor:
        self.outputs.append(tensor)
        if _is_usable(plain := _plain(tensor), dtype):
            return plain.view(-1)
        self._settle(plain)
        copy = torch.empty(plain.shape, dtype=dtype or plain.dtype, device="cpu")
        self._copy_later(plain, copy.copy_(plain) if keeps_values else copy)
        return copy.view(-1)

    def _copy_later(self, target: Tensor, source: Tensor) -> None:
        stream: Any = nullcontext()
        if target.is_cuda:  # Kernels on the caller's stream may still be using the memory.
            stream = torch.cuda.stream(torch.cuda.current_stream(target.device))
        self.is_thread_safe &= target.device.type in THREAD_SAFE_DEVICES
        self._copies.append((target, source, stream))


def _plain(tensor: Tensor) -> Tensor:
    tensor = awaited(tensor)
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    if is_wrapper or tensor.layout != torch.strided:
        raise RuntimeError(
            f"This collective does not support a {type(tensor).__name__} with the layout "
            f"{tensor.layout}. Pass a plain dense tensor."
        )
    return tensor.data  # As with Gloo, autograd does not see the change.


def _storage_id(tensor: Tensor) -> int:
    return id(tensor) if tensor.is_sparse else awaited(tensor).untyped_storage().data_ptr()


def _is_usable(tensor: Tensor, dtype: torch.dtype | None) -> bool:
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return (
        tensor.is_cpu and tensor.is_contiguous() and dtype in (None, tensor.dtype) and not is_lazy
    )
