"""Reuses the flat vectors of timed rounds, and keeps them on a GPU while it has memory to spare.

There, the exchange has its own stream, so that its copies do not wait behind the queued steps.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Mapping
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
        self._stream: torch.cuda.Stream | None = None  # of the exchange, while they are on a GPU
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
                self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def run(self, compute: Callable[[], T]) -> T:
        """Compute while no vector moves. If the GPU is full, compute again in main memory.

        The work follows all earlier steps and the exchange's work, and precedes all later work.
        """
        with self._lock:
            if (stream := self._stream) is None:
                return with_less_memory(compute, self.make_room)
            of_steps = torch.cuda.current_stream(self.device)
            of_steps.wait_stream(stream)
            try:
                return with_less_memory(compute, self.make_room)
            finally:
                stream.wait_stream(of_steps)

    def run_beside_steps(self, compute: Callable[[], T]) -> T:
        """Act like `run`, but do not wait for steps. `compute` must not touch the model."""
        with self._lock:
            if (stream := self._stream) is None:
                return with_less_memory(compute, self.make_room)
            # A new thread would begin on the first GPU.
            with torch.cuda.device(self.device), torch.cuda.stream(stream):
                return with_less_memory(compute, self.make_room)

    def adopt(self, tree: object) -> None:
        """Move the tensors of a tree to where the other vectors are. Call this within `run`."""
        if self._stream is None:
            return
        for vector in tree_leaves(tree):
            if isinstance(vector, Tensor):
                if vector.is_cpu:
                    vector.data = vector.to(self.device)
                vector.record_stream(self._stream)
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
            if self._stream is not None:  # Either stream may still write to them.
                torch.cuda.synchronize(self.device)
            self._spare.clear()
            self._stream = None
            self.device = CPU
            for vector in list(self._on_gpu.values()):
                vector.data = vector.cpu()
            self._on_gpu.clear()
