"""Makes a barrier of `torch.distributed` return only when the files of all ranks have arrived.

The collectives of objects count as barriers, because `torch.distributed.checkpoint` and many
scripts use them in that way. Without new files, each costs one more reduction of one number.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import product
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.signatures import signature_of
from coterie.scripts.files.write_watcher import WriteWatcher
from coterie.scripts.ranks.backend.group import CoterieGroup

BARRIERS = ("barrier", "monitored_barrier")
OBJECT_COLLECTIVES = (
    *("all_gather_object", "gather_object", "broadcast_object_list", "scatter_object_list"),
)
UNCHANGED, CHANGED, ASYNCHRONOUS = 0, 1, 2
WAIT_S = 1.0  # between two reductions, so that a long transfer exceeds no time-out of the group

transferring = threading.Event()  # is set while this rank waits for files


class _ThreadState(threading.local):
    is_in_call = False  # The functions call the group's methods, which must not exchange again.


_thread = _ThreadState()


class Transfer(Protocol):
    """An agent's work on one half of an exchange."""

    def wait(self, timeout_s: float) -> bool:
        """Return whether it has finished."""


class FileBarrier:
    """One rank's part in the exchange of files.

    Args:
        watcher: The rank's watcher.
        request: Has the agent send its files, or fetch the others' if the argument is true. It is
            None on the run's machine.
    """

    def __init__(self, watcher: WriteWatcher, request: Callable[[bool], Transfer] | None) -> None:
        self._watcher = watcher
        self._request = request
        self._num_passed = weakref.WeakKeyDictionary[Any, int]()  # changes that each group has

    def has_changes(self, group: object) -> bool:
        """Return whether this machine has changed files since the group's last exchange."""
        return self._watcher.files.num_changes() != self._num_passed.get(group, 0)

    def exchange(
        self, group: object, maximum: Callable[[int], int], is_thorough: bool, is_world: bool
    ) -> None:
        """Exchange the files if any rank has new ones. `maximum` reduces a number in the group."""
        self._watcher.prepare_barrier(is_thorough)
        state = maximum(CHANGED if self.has_changes(group) else UNCHANGED)
        if state == CHANGED:
            num_changes = self._watcher.files.num_changes()
            self._transfer(maximum)
            # This rank's other groups may lack the files that it has just received.
            for other in list(self._num_passed):
                self._num_passed[other] = num_changes if is_world else -1
            self._num_passed[group] = num_changes
        self._num_passed.setdefault(group, 0)
        if is_world and state != ASYNCHRONOUS and self._watcher.uses:
            self._watcher.uses.note_barrier()

    def _transfer(self, maximum: Callable[[int], int]) -> None:
        """Wait until all machines have sent their files, and then until all have the others'."""
        transferring.set()
        try:
            for fetches in (False, True):
                transfer = self._request(fetches) if self._request else None
                while maximum(int(transfer is not None and not transfer.wait(WAIT_S))):
                    pass
        finally:
            transferring.clear()


def wait_for_files(barrier: FileBarrier) -> ExitStack:
    """Replace the barriers of `torch.distributed`, until the result is closed."""
    stack = ExitStack()
    for name in (*BARRIERS, *OBJECT_COLLECTIVES):
        call = _Call(barrier, name)
        stack.enter_context(patched(distributed_c10d, name, call, dist))
    for owner, name in product((dist.ProcessGroup, CoterieGroup), BARRIERS):
        stack.enter_context(patched(owner, name, _Call(barrier, name).call_method))
    return stack


class _Call:
    """Stands in for one function of `torch.distributed`, or for the method of that name."""

    def __init__(self, barrier: FileBarrier, name: str) -> None:
        self._barrier = barrier
        self._name = name
        self._signature = signature_of(getattr(distributed_c10d, name))
        self._pending: object = None  # the reduction of an asynchronous barrier

    def __call__(self, original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        result = _call_alone(original, *args, **options)
        arguments = self._signature.bind(*args, **options).arguments
        self._follow(arguments.get("group") or dist.group.WORLD, bool(arguments.get("async_op")))
        return result

    def call_method(
        self, original: Callable[..., Any], group: Any, /, *args: Any, **options: Any
    ) -> Any:
        """Call a group's method. It blocks, unless its options ask for an asynchronous barrier."""
        if _thread.is_in_call or not _is_registered(group):
            return original(group, *args, **options)
        work = _call_alone(original, group, *args, **options)
        is_async = any(getattr(each, "asyncOp", False) for each in (*args, *options.values()))
        if work is not None and not is_async:
            work.wait()
        self._follow(group, is_async)
        return work

    def _follow(self, group: Any, is_async: bool) -> None:
        if dist.get_rank(group) < 0 or dist.get_world_size(group) == 1:
            return
        if is_async:  # The other ranks may have called it without that argument.
            state = _number(ASYNCHRONOUS, group)
            self._pending = dist.all_reduce(state, dist.ReduceOp.MAX, group, async_op=True)
            return
        # Barriers in another thread, as of an asynchronous save, do not order the script's steps.
        is_script = threading.current_thread() is threading.main_thread()
        is_world = is_script and dist.get_world_size(group) == dist.get_world_size()
        try:
            self._barrier.exchange(
                group, partial(_maximum, group), self._name in BARRIERS, is_world
            )
        except OSError as error:
            raise dist.DistNetworkError(
                f"{self._name}() could not exchange the script's files: {error}"
            ) from None


def _call_alone(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    was_in_call, _thread.is_in_call = _thread.is_in_call, True
    try:
        return original(*args, **options)
    finally:
        _thread.is_in_call = was_in_call


def _is_registered(group: Any) -> bool:
    """Return whether the functions of `torch.distributed` accept a group."""
    try:
        dist.get_backend(group)
    except ValueError:
        return False
    return True


def _number(value: int, group: Any) -> torch.Tensor:
    is_on_gpu = dist.get_backend(group) == "nccl"
    device = f"cuda:{os.environ['LOCAL_RANK']}" if is_on_gpu else "cpu"
    return torch.tensor([value], dtype=torch.int32, device=device)


def _maximum(group: Any, value: int) -> int:
    dist.all_reduce(number := _number(value, group), dist.ReduceOp.MAX, group)
    return int(number.item())
