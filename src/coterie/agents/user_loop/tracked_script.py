"""Logs the steps of a script that runs alone as events, which experiment trackers read."""

from __future__ import annotations

import atexit
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from coterie.agents.user_loop.best_weights import (
    SingleScores,
    script_name,
    start_run_folder,
)
from coterie.agents.user_loop.multi_optimizer import optimizers_of
from coterie.agents.user_loop.script_calls import SeenLoss, follow_script
from coterie.agents.user_loop.wrappers import PreparedObjects
from coterie.errors import quoted
from coterie.runs.event_log import BufferedEventLog
from coterie.runs.find_run import EVENTS_FILE
from coterie.runs.run_lock import exclusive_use
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.training.serialization import tensor_parts

PROGRESS_S = 0.5
# The run of this process: it ends with the process or, as in a notebook, when the next one begins.
open_run = ExitStack()
atexit.register(open_run.close)


class TrackedScript(SingleScores):
    """The run of a script with trackers: its scores, and also losses and final weights."""

    def __init__(self, prepared: PreparedObjects, accumulate: int, trackers: Sequence[str]) -> None:
        super().__init__()
        self._batch = (prepared.loader.batch_size or 1) * accumulate
        optimizer = optimizers_of(prepared.optimizer)[-1]
        values = {k: v for k, v in optimizer.defaults.items() if isinstance(v, int | float)}
        settings = {
            "name": script_name(),
            "script": {"args": sys.argv[1:]},
            "batch": self._batch,
            "optimizer": {"call": type(optimizer).__name__, "with": values},
        }
        self._folder = folder = start_run_folder(settings=settings)
        self._final_file = folder.absolute() / "final.safetensors"
        open_run.enter_context(exclusive_use(folder.absolute()))
        open_run.callback(TrackerProcesses(folder, trackers).close)
        self._log = open_run.enter_context(BufferedEventLog(folder / EVENTS_FILE))
        self._seen, self._last = SeenLoss(), SeenLoss()
        self._told: SeenLoss | None = None
        self._num_steps = self._logged_steps = 0
        self._began_s = self._logged_s = time.monotonic()
        self._earlier_error = getattr(sys, "last_value", None)
        self._is_open = True
        follow_script(self._note_loss)
        open_run.callback(self._finish, prepared.uncompiled_model)
        open_run.enter_context(optimizer.register_step_post_hook(self._count_step))

    def report_loss(self, loss: Tensor | float) -> None:
        """Take this as the loss of the step, in place of what `backward` was called on."""
        self._told = SeenLoss()
        value = loss if isinstance(loss, Tensor) else torch.tensor(loss, dtype=torch.float64)
        self._told.note(value.detach(), is_next_scaled=False)

    def _note_loss(self, loss: Tensor, is_next_scaled: bool) -> None:
        if self._is_open:
            self._seen.note(loss, is_next_scaled)

    def _count_step(self, *_: object) -> None:
        """Losses stay tensors until one is logged: to read it waits for the GPU."""
        self._last, self._seen, self._told = self._told or self._seen, SeenLoss(), None
        self._num_steps += 1
        if self._num_steps == 1 or time.monotonic() - self._logged_s >= PROGRESS_S:
            self._log_progress()

    def _log_progress(self) -> None:
        now_s, num_steps = time.monotonic(), self._num_steps - self._logged_steps
        if num_steps:
            self._log.write(
                "progress",
                steps=self._num_steps,
                loss=self._last.total(),
                per_s=num_steps * self._batch / max(now_s - self._logged_s, 1e-6),
                elapsed_s=now_s - self._began_s,
            )
            self._logged_s, self._logged_steps = now_s, self._num_steps

    def _write(self, kind: str, fields: Mapping[str, Any]) -> None:
        if self._is_open:
            self._log_progress()
            self._log.write(kind, **fields, steps=self._num_steps)

    def _finish(self, model: nn.Module) -> None:
        self._is_open = False
        self._log_progress()
        try:
            with self._final_file.open("wb") as file:
                file.writelines(tensor_parts(model.state_dict(), {}))
        except OSError as failure:
            self._final_file.unlink(missing_ok=True)
            self._log.write("warning", text=f"the final weights were not written: {failure}")
        error = getattr(sys, "last_value", None)  # what the script raised, and did not catch
        is_ok = error is self._earlier_error
        if not is_ok and isinstance(error, Exception):
            self._log.write("error", text=f"the script raised {quoted(error)}")
        self._log.write("stopped", reason="the script ended", ok=is_ok, resumable=False)
