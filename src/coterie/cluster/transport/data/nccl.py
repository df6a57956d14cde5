"""Sums tensors with NCCL, without moving them off the GPUs.

NCCL needs a separate GPU for each agent. Otherwise they are summed in main memory.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor

from coterie.errors import Aborted
from coterie.machine.dependencies.torch_internals import set_group_timeout
from coterie.machine.network.interfaces import reachable_hosts

c10d: Any = dist  # torch has no types for the stores and groups used here
CONNECT_TIMEOUT_S = 30.0  # agents that have failed wait for the others meanwhile
SUM_TIMEOUT = timedelta(days=365)  # By default, torch gives up on a slow agent after ten minutes.
# Read once by torch and NCCL, when they connect first.
ENVIRONMENT = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # torch would end the process when an agent is lost
    "TORCH_NCCL_NONBLOCKING_TIMEOUT": "60",  # seconds to connect
}


def have_own_gpus(devices: Sequence[str]) -> bool:
    """Return whether there are several agents and each has its own GPU, given their device IDs.

    >>> have_own_gpus(["cuda 1", "cuda 2"])
    True
    >>> have_own_gpus(["cuda 1", "cuda 1"]), have_own_gpus(["cuda 1", "cpu"])
    (False, False)
    """
    return len(devices) == len({device for device in devices if device.startswith("cuda")}) > 1


@dataclass(frozen=True)
class NcclWork:
    """A sum that is running on the GPU. `done` is the CUDA event that follows it."""

    done: Any
    tensors: Sequence[Tensor]  # kept until then


class NcclGroup:
    """A group of agents with one GPU each, connected through the interface with this address."""

    def __init__(self, address: str) -> None:
        self._address = reachable_hosts(address)[0]
        self._group: Any = None
        self.store: Any = None  # which torch does not keep alive
        self.failure: Aborted | None = None  # why its sums are no longer valid
        self._last_done: Any = None
        self._has_ended = threading.Event()

    def connect(self, store: Any, rank: int, size: int, probe: Tensor) -> None:
        """Connect on the GPU of `probe`, and sum it as a test. Raise RuntimeError if that fails."""
        torch.cuda.set_device(probe.device)  # This runs in a new thread, whose device is the first.
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface_of(self._address)}")
        for name, value in ENVIRONMENT.items():
            os.environ.setdefault(name, value)
        options = c10d.ProcessGroupNCCL.Options()
        options.config.blocking = 0  # else nothing could interrupt connecting
        set_group_timeout(options, SUM_TIMEOUT)
        self._group = c10d.ProcessGroupNCCL(store, rank, size, options)
        self._group.eager_connect_single_device(probe.device)
        self._stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        self.allreduce([probe]).done.synchronize()

    def allreduce(self, tensors: Sequence[Tensor]) -> NcclWork:
        """Start to sum a tensor, in place."""
        work = self._group.allreduce(tensors)
        with torch.cuda.stream(self._stream):
            work.wait()  # only this stream waits, not the caller's computations
            self._last_done = self._stream.record_event()
        return NcclWork(self._last_done, tensors)

    def watch(
        self, check: Callable[[], None], interval_s: float, notify: Callable[[], None]
    ) -> None:
        """Call `check` regularly while a sum is running, and abort the group if it raises Aborted.

        A thread does this, because a script that waits for the whole GPU also waits for the sums.
        """

        def run() -> None:
            while not self._has_ended.wait(interval_s):
                try:
                    if not self._last_done.query():
                        check()
                except (Aborted, RuntimeError) as error:
                    self.abort(error)
                    notify()

        threading.Thread(target=run, daemon=True).start()

    def raise_if_failed(self) -> None:
        """Raise RuntimeError if torch's watchdog has found an error of NCCL."""
        get_error = getattr(self._group, "get_error", None)  # Older releases of torch lack it.
        if get_error is not None and (error := get_error()).name != "SUCCESS":
            raise RuntimeError(f"NCCL reports {error.name}")

    def abort(self, cause: Exception | None = None) -> None:
        """Abort running operations from a thread, because the GPU would otherwise wait forever."""
        if self._has_ended.is_set():
            return
        text = str(cause or "the group was closed")
        self.failure = cause if isinstance(cause, Aborted) else Aborted(f"{text:.120}")
        self._has_ended.set()
        if self._group is not None:
            threading.Thread(target=self._group.abort, daemon=True).start()


def interface_of(address: str) -> str:
    """Return the name of the network interface with this address, or raise RuntimeError."""
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in entries):
            return name
    raise RuntimeError(f"no network interface has the address {address}")


def has_nccl() -> bool:
    """Return whether this build of PyTorch includes NCCL."""
    return dist.is_available() and dist.is_nccl_available()
