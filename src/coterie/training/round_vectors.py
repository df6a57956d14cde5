"""Reuses the flat vectors of timed rounds, and keeps them on a GPU while it has memory to spare."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import TypeVar

import torch
from torch import Tensor

from coterie.machine.compute.less_memory import with_less_memory
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.compute.torch_device import device_free_bytes, used_bytes
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.training.parameter_vector import ParameterVector
from coterie.world import GPU_ROUND_MEMORY_FACTOR

T = TypeVar("T")

CPU = torch.device("cpu")


class RoundVectors:
    """The vectors of one agent. They change their device in place, so references stay valid."""

    def __init__(self) -> None:
        self.device = CPU
        self._has_run_out = False
        self._spare: dict[str, Tensor] = {}
        self._on_gpu = weakref.WeakValueDictionary[int, Tensor]()
        self._lock = threading.RLock()

    def prefer_gpu(self, trained: ParameterVector) -> None:
        """Use the parameters' GPU if it has room. Call this once the optimizer has its state."""
        device = trained.device
        # Other GPUs may flush tiny values to zero, and would then disagree with CPUs.
        if device.type != "cuda" or device == self.device or self._has_run_out:
            return
        free_bytes = device_free_bytes(str(device))
        if limit_bytes := own_limit_bytes():
            free_bytes = min(free_bytes, limit_bytes - used_bytes(str(device)))
        if GPU_ROUND_MEMORY_FACTOR * trained.layout.size * trained.dtype.itemsize <= free_bytes:
            with self._lock:
                self._spare.clear()
                self.device = device

    def run(self, compute: Callable[[], T]) -> T:
        """Compute while no vector moves. If the GPU is full, compute again in main memory."""
        # A new thread would begin on the first GPU.
        with self._lock, nullcontext() if self.device == CPU else torch.cuda.device(self.device):
            return with_less_memory(compute, self.make_room)

    def adopt(self, tree: object) -> None:
        """Move the tensors of a tree to where the other vectors are. Call this within `run`."""
        for vector in tree_leaves(tree) if self.device != CPU else ():
            if isinstance(vector, Tensor):
                if vector.is_cpu:
                    vector.data = vector.to(self.device)
                self._on_gpu[id(vector)] = vector

    def take(self, role: str, size: int, dtype: torch.dtype, on_host: bool = False) -> Tensor:
        """Return an uninitialised vector, which is used again only after `give_back`."""

        def allocate() -> Tensor:
            vector = self._spare.pop(role, None)
            if vector is None or len(vector) != size:
                vector = torch.empty(size, dtype=dtype, device=CPU if on_host else self.device)
            if not on_host:
                self.adopt(vector)
            return vector

        return self.run(allocate)

    def give_back(self, by_role: Mapping[str, Tensor]) -> None:
        """Let `take` return these vectors. Nothing may still write to them."""
        self._spare.update(by_role)

    def make_room(self) -> bool:
        """Leave a GPU that has run out of memory for good, and return whether it held vectors."""
        with self._lock:
            if self.device == CPU:
                return False
            self._has_run_out = True
            self.release()
            return True

    def release(self) -> None:
        """Free the spare vectors, and move the others to main memory."""
        with self._lock:
            self._spare.clear()
            self.device = CPU
            for vector in list(self._on_gpu.values()):
                vector.data = vector.cpu()
            self._on_gpu.clear()
