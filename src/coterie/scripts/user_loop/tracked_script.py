"""Records the run of a script that runs alone: its scores, best weights and training loss."""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import torch
from torch import Tensor, nn

from coterie.config.best_metric import best_metric_of
from coterie.config.run_names import script_run_name
from coterie.errors import quoted
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints.best_weights import BEST_FILE, BestScore, event_fields, keep_if_better
from coterie.runs.checkpoints.file_data import copy_parts
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.recorder import RunRecorder
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.scripts.user_loop.steps.multi_optimizer import optimizers_of
from coterie.scripts.user_loop.steps.script_calls import SeenLoss, follow_script
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.tracebacks import describe_error
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.serialization import tensor_parts

# The run of this process: it ends with the process or, as in a notebook, when the next one begins.
open_run = ExitStack()
atexit.register(open_run.close)


class SingleScores:
    """Logs the scores of a script that runs alone, and keeps its best weights in a run folder."""

    def __init__(self) -> None:
        self._folder: Path | None = None  # created at the first score
        self._run: RunRecorder | None = None  # while the run is open
        self._num_scores = 0
        self._direction_text = ""
        self._failure = ""  # why the run lacks a result although its script has ended

    def report(self, model: nn.Module, metrics: Mapping[str, float]) -> None:
        """Log the metrics, and write the weights if they are the best so far."""
        run = self._run or self._open(events.Run(agents=1))
        path = run.folder / BEST_FILE
        if not self._num_scores:
            print(f"The best weights are kept in {path}", file=sys.stderr, flush=True)
        self._num_scores += 1
        score = BestScore.of(metrics, best_metric_of(None, [*metrics]), 0, self._num_scores)
        self._log(run, events.Scores(metrics=metrics, member="alone", round=self._num_scores))
        data = copy_parts(tensor_parts(model.state_dict(), score.to_metadata()))
        if math.isfinite(score.value) and (kept := keep_if_better(run.folder, BEST_FILE, data)):
            self._log(run, events.Best(**event_fields(path, kept)))
            if not kept.has_direction and self._num_scores > 1:
                self._say_direction(kept)

    def _say_direction(self, kept: BestScore) -> None:
        text = f"The best weights are those with the {kept.mode_word} `{kept.metric}`."
        if text != self._direction_text:
            print(text, file=sys.stderr, flush=True)
        self._direction_text = text

    def _open(self, start: events.Run, trackers: Sequence[str] = ()) -> RunRecorder:
        """Start the run, or continue it if a later call of `prepare` has ended it."""
        folder = self._folder = self._folder or reserve_folder(Path("runs"), script_name())
        open_run.enter_context(exclusive_use(folder.absolute()))
        run = self._run = RunRecorder(folder)
        run.start(start)
        open_run.callback(TrackerProcesses(folder, trackers).close)
        open_run.callback(self._finish, run, getattr(sys, "last_value", None))
        return run

    def _log(self, run: RunRecorder, event: events.Scores | events.Best) -> None:
        run.log(event)

    def _finish(self, run: RunRecorder, earlier_error: BaseException | None) -> None:
        self._run = None
        error = getattr(sys, "last_value", None)  # what the script raised and did not catch
        with run:
            if error is earlier_error and self._failure:
                print(self._failure, file=sys.stderr)
                run.fail(self._failure)
            elif error is earlier_error:
                run.finish("the script ended")
            elif isinstance(error, Exception):
                run.fail(f"The script raised {quoted(error)}", describe_error(error))
            else:
                run.finish(INTERRUPTED)


class TrackedScript(SingleScores):
    """The run of a script with trackers: its scores, and also losses and final weights."""

    def __init__(self, prepared: PreparedObjects, accumulate: int, trackers: Sequence[str]) -> None:
        super().__init__()
        self._batch = (prepared.loader.batch_size or 1) * accumulate
        self._optimizer = optimizer = optimizers_of(prepared.optimizer)[-1]
        values = {k: v for k, v in optimizer.defaults.items() if isinstance(v, int | float)}
        settings = {
            "name": script_name(),
            "script": {"args": sys.argv[1:]},
            "batch": self._batch,
            "optimizer": {"call": type(optimizer).__name__, "with": values},
        }
        run = self._open(events.Run(agents=1, settings=settings), trackers)
        self._seen, self._last = SeenLoss(), SeenLoss()
        self._told: SeenLoss | None = None
        self._num_steps = self._logged_steps = 0
        self._logged_s = 0.0
        follow_script(self._note_loss)
        final_file = run.folder.absolute() / "final.safetensors"
        open_run.callback(self._save_final, run, prepared.uncompiled_model, final_file)
        open_run.enter_context(optimizer.register_step_post_hook(self._count_step))

    def report_loss(self, loss: Tensor | float) -> None:
        """Take this as the loss of the step, in place of what `backward` was called on."""
        self._told = SeenLoss()
        value = loss if isinstance(loss, Tensor) else torch.tensor(loss, dtype=torch.float64)
        self._told.note(value.detach(), is_next_scaled=False)

    def _note_loss(self, loss: Tensor, is_next_scaled: bool) -> None:
        if self._run is not None:
            self._seen.note(loss, is_next_scaled)

    def _count_step(self, *_: object) -> None:
        """Losses stay tensors until one is logged: to read it waits for the GPU."""
        self._last, self._seen = self._told or self._seen, SeenLoss()
        self._told = None
        self._num_steps += 1
        if self._run is not None and (self._run.is_progress_due() or self._num_steps == 1):
            self._log_progress(self._run)

    def _log_progress(self, run: RunRecorder) -> None:
        elapsed_s = run.elapsed_s
        num_steps = self._num_steps - self._logged_steps
        if num_steps:
            progress = events.Progress(
                steps=self._num_steps,
                loss=self._last.total(),
                learning_rate=learning_rate_of(self._optimizer),
                per_s=num_steps * self._batch / max(elapsed_s - self._logged_s, 1e-6),
                elapsed_s=elapsed_s,
            )
            run.log(progress)
            self._logged_s = elapsed_s
            self._logged_steps = self._num_steps

    def _log(self, run: RunRecorder, event: events.Scores | events.Best) -> None:
        self._log_progress(run)
        event.steps = self._num_steps
        run.log(event)

    def _save_final(self, run: RunRecorder, model: nn.Module, path: Path) -> None:
        self._log_progress(run)
        try:
            with atomic_write(path) as partial, partial.open("wb") as file:
                file.writelines(tensor_parts(model.state_dict(), {}))
        except OSError as error:
            self._failure = f"The final weights could not be written: {error}"


def script_name() -> str:
    """Return the name of the running script as a valid job name."""
    return script_run_name(Path(sys.argv[0] or "script").stem)
