"""Runs inside a loop's processes. It counts their progress, paces them, and holds them for a fault.

Each process appends its progress to a file of its own, outside the script's project. The counters
are `iterations` of the script's own loop, `steps` of PyTorch's optimizers, and backward `passes`.
"""

import os
import time
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from traceback import walk_stack
from typing import NamedTuple

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

COUNTERS = ("iterations", "steps", "passes")  # The first one that moves is a loop's progress.
MIN_SLEEP_S = 0.002  # Shorter sleeps are too inexact.
SLOW_STEP_S = 0.25


class Mark(NamedTuple):
    """One increment of a counter, with the process's training work until then."""

    counter: str
    time_s: float
    work: int


class Probe:
    """The unit of work is one value that an innermost layer puts out, so it grows with the rows."""

    def __init__(self, folder, unit_s, fault_at):
        self._folder = Path(folder)
        self._unit_s = unit_s
        self._fault_at = fault_at
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        self._log = os.open(self._folder / f"{os.getpid()}.marks", flags)
        self._counts = Counter()
        self._work = 0
        self._owed_s = 0.0
        self._first_layer_id = None

    def count(self, counter):
        self._counts[counter] += 1
        os.write(self._log, f"{counter} {time.time()} {self._work}\n".encode())
        if self._fault_at and counter == self._fault_at[0]:
            if self._counts[counter] == self._fault_at[1]:
                os.write(self._log, b"held 0 0\n")
                while os.access(self._folder / "hold", os.F_OK):
                    time.sleep(0.01)
            if self._counts[counter] >= self._fault_at[1]:
                self._await_stop()

    def _await_stop(self):
        """Keep the loop from finishing while Ctrl-C is on its way."""
        if os.access(self._folder / "slow", os.F_OK):
            time.sleep(SLOW_STEP_S)

    def after_forward(self, module, inputs, output):
        has_layers = any(not isinstance(each, nn.ParameterDict) for each in module.children())
        if has_layers or next(module.parameters(), None) is None:
            return
        while isinstance(output, tuple):
            output = output[0]
        if not torch.is_tensor(output) or output.is_meta:
            return
        work = output.numel()
        if output.requires_grad or self.paces_evaluation:
            self._sleep(work)
        if output.requires_grad:
            self._work += work
            self._first_layer_id = self._first_layer_id or id(module)
            is_first = id(module) == self._first_layer_id
            output.register_hook(partial(self._in_backward, 2 * work, is_first))

    def _in_backward(self, work, is_first, _gradient):
        self._work += work
        self._sleep(work)
        if is_first:
            self.count("passes")

    def _sleep(self, work):
        self._owed_s += work * self._unit_s
        if self._owed_s > MIN_SLEEP_S:
            began_s = time.monotonic()
            time.sleep(self._owed_s)
            # A GPU does not catch up on the time for which the process was kept from running.
            self._owed_s = max(self._owed_s - (time.monotonic() - began_s), -MIN_SLEEP_S)


_probe = None


def install(folder, has_hooks=True, unit_s=0.0, fault_at=None, paces_evaluation=True):
    """Begin to count. `fault_at` is a counter and the value at which the process is held."""
    global _probe
    _probe = Probe(folder, unit_s, fault_at)
    _probe.paces_evaluation = paces_evaluation
    if has_hooks:
        # These hooks stand for the device. With those of a script, no call would be divided.
        Probe.after_forward.__module__ = "torch"
        Probe._in_backward.__module__ = "torch.autograd"
        nn.modules.module.register_module_forward_hook(_probe.after_forward)
        register_optimizer_step_post_hook(_count_step)


def _count_step(*_):
    # An agent may time more steps than a short loop takes before its fault.
    if not any("profiling" in Path(f.f_code.co_filename).parts for f, _ in walk_stack(None)):
        count("steps")


def count(counter):
    _probe.count(counter)


def read(folder):
    """Return the marks of each process ID by counter."""
    processes = {}
    for path in Path(folder).glob("*.marks"):
        marks = processes[int(path.stem)] = defaultdict(list)
        for counter, time_s, work in map(str.split, path.read_text().split("\n")[:-1]):
            marks[counter].append(Mark(counter, float(time_s), int(work)))
    return processes


def progress(marks):
    """Return the marks of the counter that tells the progress of a process."""
    return next(marks[counter] for counter in COUNTERS if marks[counter])


def unit_s(marks, batch_s):
    """Return the time of a unit of work at which this process's mean batch would take `batch_s`."""
    first, *_, last = batches = progress(marks)
    return batch_s * (len(batches) - 1) / (last.work - first.work)
