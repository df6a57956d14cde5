"""Runs a list of kernels in one call, whose threads stay awake and never return to Python.

Each thread takes the next task from a common counter, and waits only for tasks that others have
begun. A thread that wakes up late therefore delays nobody.
"""

from __future__ import annotations

import ctypes
import functools
import sys
from array import array
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from coterie.llm.kernels.code import (
    INT,
    POINTER,
    SLOT_BYTES,
    Code,
    Kernel,
    Value,
    Variable,
    compiled,
)
from coterie.llm.kernels.processor import AVX2, VNNI

# These are the slots of a run's state. Each counter has a cache line of its own.
TAKEN, FINISHED = 16, 32
TABLE, NUM_TASKS, YIELD, NUM_ROWS, NUM_SPANS, SPANS = range(48, 54)
# These are the slots of a table's entry, which the kernel's arguments follow.
FUNCTION, AWAITED, FIRST, END, ARGUMENTS = range(5)
ENTRY_SLOTS = 32
MAX_SPINS = 2000  # After this, the awaited thread probably needs the core.

Arguments = Mapping[str, Tensor | int]


class Program:
    """Kernels with their arguments, for batches of up to `capacity` rows."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.num_threads = torch.get_num_threads()
        self.row_tasks = min(self.num_threads, -(-capacity // 4))  # for little work in each row
        self._table = array("q")
        self._num_tasks = 0
        self._num_awaited = 0
        self._buffers: dict[object, Tensor] = {}
        self._borrowed: list[object] = []

    def buffer(self, name: object, width: int, row_unit: int = 1) -> Tensor:
        """Return uninitialized float32 rows, which are the same for the same name and width."""
        if (key := (name, width)) not in self._buffers:
            num_rows = self.capacity + -self.capacity % row_unit
            self._buffers[key] = torch.empty(num_rows, width, dtype=torch.float32, device="cpu")
        return self._buffers[key]

    def add(
        self, kernel: Kernel, num_tasks: int, arguments: Arguments, *, waits: bool = True
    ) -> None:
        """Append a kernel. Unless it `waits`, it may run beside the previous one."""
        first = self._num_tasks
        self._num_awaited = first if waits else self._num_awaited
        self._num_tasks += num_tasks
        self._borrowed.append(arguments := {**arguments, "num_tasks": num_tasks})
        slots = [kernel.address, self._num_awaited, first, self._num_tasks]
        for name in kernel.names:
            key, _, stride = name.partition(".")
            if isinstance(value := arguments[key], Tensor):
                value = value.stride(0) * value.element_size() if stride else value.data_ptr()
            slots.append(value)
        assert len(slots) <= ENTRY_SLOTS
        self._table.extend(slots + [0] * (ENTRY_SLOTS - len(slots)))

    def run(self, num_rows: int, num_spans: int = 0, spans: array[int] | None = None) -> None:
        """Run all kernels on the first rows of their arguments."""
        assert num_rows <= self.capacity
        state = array("q", bytes(TABLE * SLOT_BYTES))
        state.extend((_address(self._table), self._num_tasks, _yield_address(), num_rows))
        state.extend((num_spans, _address(spans) if spans else 0))
        work = compiled(_work).address
        if parallel := _openmp():
            parallel(work, _address(state), self.num_threads, 0)
            return
        function = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(work)
        address = _address(state)
        try:
            for _ in range(self.num_threads - 1):
                # A late helper reads only the state, which its closure keeps alive.
                _helpers(self.num_threads - 1).submit(lambda: function(_address(state)))
        finally:  # Even after Ctrl+C, the tasks must end before their memory can be freed.
            function(address)


def slot(slots: Value, number: int, element: str = INT) -> Value:
    """Read one of some 64-bit values."""
    return slots.at(number * SLOT_BYTES).load(element)


def _work(code: Code) -> None:
    """Compute tasks until none is left. The only parameter that a thread passes is the state."""
    state = code.arguments

    def increment(counter: int) -> Value:
        return code.emit(f"atomicrmw add {state.at(counter * SLOT_BYTES)}, i64 1 acq_rel", INT)

    def num_finished() -> Value:
        return code.emit(
            f"load atomic i64, {state.at(FINISHED * SLOT_BYTES)} acquire, align 8", INT
        )

    def wait_for(num_tasks: Value) -> None:
        spins = Variable(code.constant(0))
        with code.when(lambda: num_finished() < num_tasks, repeats=True):
            if code.processor.dot in (VNNI, AVX2):
                code.call("x86.sse2.pause", [])
            spins.set(spins.get() + 1)
            with code.when(lambda: code.constant(MAX_SPINS) < spins.get()):
                code.emit(f"call i32 {slot(state, YIELD, POINTER).name}()", "i32")

    entry = Variable(slot(state, TABLE, POINTER))
    task = Variable(increment(TAKEN))
    with code.when(lambda: task.get() < slot(state, NUM_TASKS), repeats=True):
        with code.when(lambda: slot(entry.get(), END) <= task.get(), repeats=True):
            entry.set(entry.get().at(ENTRY_SLOTS * SLOT_BYTES))
        own = entry.get()
        wait_for(slot(own, AWAITED))
        parameters = f"{own.at(ARGUMENTS * SLOT_BYTES)}, {state}, {task.get() - slot(own, FIRST)}"
        code.emit(f"call void {slot(own, FUNCTION, POINTER).name}({parameters})")
        increment(FINISHED)
        task.set(increment(TAKEN))
    wait_for(slot(state, NUM_TASKS))


def _address(values: array[int]) -> int:
    return values.buffer_info()[0]


@functools.cache
def _openmp() -> Callable[..., None] | None:
    """Return the function that starts torch's own threads, which would compete with any others."""
    with suppress(AttributeError, OSError, ValueError):  # Windows, or a build with another pool
        (library,) = Path(torch.__file__).with_name("lib").glob("libtorch_cpu.*")
        parallel: Any = ctypes.CDLL(str(library)).GOMP_parallel  # is in one of its dependencies
        parallel.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_uint, ctypes.c_uint
        parallel.restype = None
        return functools.partial(parallel)
    return None


@functools.cache
def _helpers(num_threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(num_threads, "kernels")


@functools.cache
def _yield_address() -> int:
    if sys.platform == "win32":
        function = ctypes.CDLL("kernel32").SwitchToThread
    else:
        function = ctypes.CDLL(None).sched_yield
    return ctypes.cast(function, ctypes.c_void_p).value or 0
