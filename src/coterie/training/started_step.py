"""A step that has been queued on a GPU, and whose values the host reads later.

A loop queues the next step before it waits for this one, so the GPU always has work.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

import torch
from torch import Tensor

from coterie.machine.compute.host_copies import HostCopy, start_copy_to_host, to_device

type Loss = float | Tensor  # It stays on the GPU while a step is started.


class StartedStep:
    """The loss and the duration of a step. Create it before the step, and `close` it afterwards.

    Without a `gpu`, the step is complete once it is closed.

    >>> step = StartedStep(gpu=None)
    >>> step.read_later(torch.tensor(2.0), print)
    >>> step.close()
    >>> step.wait()
    2.0
    """

    def __init__(self, gpu: torch.device | None) -> None:
        self.is_late = gpu is not None  # whether `wait` may have to wait
        self.losses: list[float] = []  # of each pass; this and `seconds` are known after `wait`
        self.seconds = 0.0
        self.overflowed: Tensor | None = None  # 1 if the optimizer has to skip the step, or else 0
        self._gpu = gpu
        self._values: list[Tensor] = []
        self._readers: list[Callable[[float], object]] = []
        self._copy: HostCopy | None = None
        self._began_s = time.perf_counter()
        self._began = self._record()
        self._ended: torch.Event | None = None

    @property
    def loss(self) -> float:
        """The loss before the step, or 0 for a batch without targets."""
        return self.losses[0] if self.losses else 0.0

    def read_later(self, value: Tensor, use: Callable[[float], object]) -> None:
        """Let `wait` pass a number to a function. The functions are called in their order."""
        self._values.append(value.detach().reshape(()))
        self._readers.append(use)

    def close(self) -> None:
        """Start to copy all values to the host together, after the step's last kernel."""
        self.seconds = time.perf_counter() - self._began_s
        self._ended = self._record()
        if self._values:
            device = self._gpu or self._values[0].device
            self._copy = start_copy_to_host(
                torch.stack([to_device(v, device) for v in self._values])
            )

    def wait(self) -> None:
        """Wait for the step, and call the functions of `read_later`. Their errors are raised."""
        values = self._copy.wait().tolist() if self._copy is not None else []
        for use, value in zip(self._readers, values, strict=True):
            use(value)
        self._readers = []
        self._copy = None
        if self._began is not None and self._ended is not None:
            if not self._ended.query():
                self._ended.synchronize()
            with suppress(RuntimeError):  # The events of some GPUs have no times.
                self.seconds = self._began.elapsed_time(self._ended) / 1000

    def _record(self) -> torch.Event | None:
        if self._gpu is None:
            return None
        event = torch.Event(self._gpu, enable_timing=True)
        event.record(torch.accelerator.current_stream(self._gpu))
        return event
