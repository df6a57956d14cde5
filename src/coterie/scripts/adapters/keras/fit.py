"""Makes Keras callbacks, such as `EarlyStopping`, act in the same way on every agent.

The agents agree on the results of each epoch. A returning agent reads the batches that it has
missed without training, and gives the agreed results to its callbacks.
"""

from __future__ import annotations

import sys
import tempfile
import zlib
from base64 import b85decode, b85encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import numpy as np
import torch

from coterie.errors import JobError, TrainingError
from coterie.machine.files.atomic_file import atomic_write
from coterie.scripts.adapters.keras.cuts import wrapping
from coterie.scripts.adapters.keras.state import FittedNet, as_plain, keeping_random
from coterie.scripts.adapters.keras.steps import KerasSteps, overrides
from coterie.scripts.adapters.script_batches import STREAM_EPOCH_STEPS
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.move_obstacles import LoopStatus

T = TypeVar("T")
NUM_KEPT_RANDOM_STATES = 100  # of the newest epochs, since a pass over the data may span several
MAX_KEPT_BYTES = 256 << 20  # for the final weights of the second and later calls of `fit`
BACKUP_WARNING = "`BackupAndRestore` is ignored. To continue an interrupted run, use --resume."
LATER_WEIGHTS_ERROR = (
    "The script uses its model after call {number} of `fit`, whose weights the run no longer has. "
    "Replace the calls with one `fit` that has callbacks, or give each `fit` its own run."
)
OTHER_EPOCH_ERROR = (
    "The script begins epoch {epoch} at step {number:,}, unlike the run that it continues. Do not "
    "change `initial_epoch`, the batch size or the length of a finished `fit` during a run."
)


def offer_first_weights(me: GroupAgent, model: Any, place: str) -> None:
    """Give a Keras model the weights of --from if they fit it."""
    if me.first_weights.are_pending and model.built:
        with keeping_random():
            me.first_weights.offer(FittedNet(model), place, model)


class KerasFit:
    """Keeps the epochs, metrics and callbacks of a script's `fit` calls equal on all agents."""

    def __init__(self) -> None:
        self.steps: KerasSteps | None = None
        self.is_alone = False  # whether each agent trains by itself from now on
        self.has_tf_data = False  # whether this call of `fit` reads a `tf.data.Dataset`
        self._agreed: dict[str, Any] = {}
        self._num_fits = self._epoch = 0
        self._epoch_logs: dict[str, Any] = {}
        self._has_stepped = False  # in this epoch
        self._is_interrupted = False  # whether the run has ended within this epoch
        self._csv_files: list[tuple[Path, Path, int]] = []
        self._final_weights: list[torch.Tensor] | None = None  # of the last call
        self._refusals = ExitStack()  # while the model has the weights of a later call

    @property
    def is_catching_up(self) -> bool:
        """Whether the script repeats what the other agents have already done."""
        return self.steps is not None and self.steps.shared.is_catching_up

    def may_write(self, path: Path) -> bool:
        """Return False if the file exists and this epoch was replayed or interrupted."""
        return not ((self.is_catching_up or self._is_interrupted) and path.exists())

    @contextmanager
    def sharing(self, me: GroupAgent, model: Any, callbacks: list[Any]) -> Iterator[list[Any]]:
        """Share the steps of one call of `fit`, and yield the callbacks to call it with."""
        kinds = sys.modules["keras"].callbacks
        self._me = me
        me.has_main_code = False  # Every agent runs the callbacks and saves.
        self._model = model
        self.share_final_weights()
        if self.steps is not None:
            self.steps.progress.reload_weights()
        self._num_fits += 1
        self._is_custom = overrides(model, "train_step")
        self._callbacks = [c for c in callbacks if not isinstance(c, kinds.BackupAndRestore)]
        if len(self._callbacks) < len(callbacks):
            me.warn(BACKUP_WARNING)
        me.first_weights.stop_watching()
        self._first = kinds.LambdaCallback(
            self._begin_epoch,
            self._agree_on_logs,
            on_train_begin=lambda logs: offer_first_weights(me, model, "model.fit"),  # now built
        )
        last = kinds.LambdaCallback(None, self._end_epoch, on_train_batch_end=self._end_batch)
        model.jit_compile = False  # The compiler cannot trace an exchange between agents.
        model.steps_per_execution = 1  # A run may stop after any step.
        self._csv_files = []
        with ExitStack() as stack:
            for kind, wrapper in (("train", self._train_step), ("test", self._test_step)):
                # Since Keras 3.16, these functions keep the method that they were made with.
                remake = getattr(model, f"make_{kind}_function")
                stack.callback(remake, force=True)
                stack.enter_context(wrapping(model, f"{kind}_step", wrapper))
                remake(force=True)
            for each in self._callbacks:
                if isinstance(each, kinds.CSVLogger) and "://" not in each.filename:
                    stack.enter_context(self._redirecting(each))
            yield [self._first, *self._callbacks, last]
        self._is_interrupted = False
        if self.steps is not None:
            self._end_fit(self.steps)

    def share_final_weights(self) -> None:
        """Keep the last call's weights for returning scripts, now that more training follows."""
        self._refusals.close()
        if self._final_weights is not None:
            self._agreed[f"weights {self._num_fits}"] = self._final_weights
        self._final_weights = None

    def _end_fit(self, steps: KerasSteps) -> None:
        """Give the code that follows this call the weights with which the call has ended."""
        steps.progress.reload_weights()
        weights = [each.value for each in self._model.weights]
        kept = self._agreed.get(f"weights {self._num_fits}")
        if self.is_catching_up and kept is not None:
            for own, values in zip(weights, kept, strict=True):
                own.data.copy_(values)
        elif steps.shared.is_behind:
            for name in ("forward", "get_weights"):
                self._refusals.enter_context(wrapping(self._model, name, self._refuse))
        elif (self._num_fits - 1) * sum(each.nbytes for each in weights) <= MAX_KEPT_BYTES:
            self._final_weights = [each.detach().to("cpu", copy=True) for each in weights]

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise JobError(LATER_WEIGHTS_ERROR.format(number=self._num_fits))

    def _agree(self, key: str, value: T) -> T:
        if self.steps is not None and key not in self._agreed and not self.is_catching_up:
            self._agreed[key] = self.steps.shared.agree("keras", value)
        agreed: T = self._agreed.get(key, value)
        return agreed

    def _key(self, topic: str, num_back: int = 0) -> str:
        return f"{topic} {self._num_fits}.{self._epoch - num_back}"

    def _train_step(self, train_step: Any, data: Any) -> Any:
        if self.steps is None:
            inputs = sys.modules["keras"].utils.unpack_x_y_sample_weight(data)[0]
            epoch_steps = self._first.params["steps"] or STREAM_EPOCH_STEPS
            self._me.state.recomputes_outputs = True
            self._me.register_state(keras=self._agreed)
            self.steps = KerasSteps(self._me, self._model, inputs, epoch_steps)
            self._me.describe_loop = self._describe
        steps = self.steps
        number = steps.shared.number
        is_first_step = not self._has_stepped
        if is_first_step:
            steps.progress.is_custom = self._is_custom
            steps.progress.callbacks = self._callbacks
            steps.progress.may_cut = None
            steps.has_prefetcher = self.has_tf_data
        self._is_interrupted = not steps.take(train_step, data)
        self._has_stepped |= not self._is_interrupted
        if is_first_step and not self.is_catching_up:
            self._agreed[self._key("start")] = number
        elif is_first_step and self._agreed.get(self._key("start")) != number:
            raise TrainingError(OTHER_EPOCH_ERROR.format(epoch=self._epoch + 1, number=number + 1))
        return steps.progress.logs

    def _describe(self) -> LoopStatus:
        assert self.steps is not None
        settings = self._first.params
        shared = self.steps.shared
        num_taken = shared.number - self._agreed.get(self._key("start"), shared.number)
        num_steps = (settings["epochs"] - self._epoch) * (settings["steps"] or 0)
        return LoopStatus(num_steps - num_taken - shared.is_open, "", {})

    def _test_step(self, test_step: Any, data: Any) -> Any:
        """Skip an evaluation that was missed. Its batches are read, which may draw numbers."""
        if self.steps is not None and self.is_catching_up:
            return self.steps.progress.logs
        return test_step(data)

    def _begin_epoch(self, epoch: int, logs: object) -> None:
        self._epoch = epoch
        self._has_stepped = False

    def _end_batch(self, batch: int, logs: object) -> None:
        assert self.steps is not None
        shared = self.steps.shared
        model = self._model
        if self.is_catching_up:
            model.stop_training = self._agreed.get(self._key("stop")) == shared.number
        elif self._me.has_run_ended:
            self._is_interrupted |= batch + 1 != self._first.params["steps"]
            model.stop_training = True
        elif any(map(_has_own_batch_hook, self._callbacks)):  # It may depend on the clock.
            model.stop_training = any(shared.collect("stop", bool(model.stop_training)))
        if model.stop_training:
            self._agreed[self._key("stop")] = shared.number

    def _agree_on_logs(self, epoch: int, logs: dict[str, Any]) -> None:
        """Give all callbacks the first agent's metrics, because machines round differently."""
        if self._has_stepped:  # A run may stop before the first step, which leaves no metrics.
            self._epoch_logs = self._agree(self._key("logs"), as_plain(logs))
            logs.clear()
        for name, value in self._epoch_logs.items():
            logs[name] = np.array(value, np.float32) if isinstance(value, list) else value

    def _end_epoch(self, epoch: int, logs: object) -> None:
        if self.steps is None:
            return
        model = self._model
        model.stop_training = self._agree(self._key("end"), bool(model.stop_training))
        # Dropout draws from the generator that shuffles, but not on a GPU or in a missed step.
        text = b85encode(zlib.compress(torch.get_rng_state().numpy().tobytes())).decode()
        state = bytearray(zlib.decompress(b85decode(self._agree(self._key("random"), text))))
        torch.set_rng_state(torch.frombuffer(state, dtype=torch.uint8))
        self._agreed.pop(self._key("random", NUM_KEPT_RANDOM_STATES), None)
        for at, (path, own_path, old_bytes) in enumerate(self._csv_files):
            old_bytes = self._agree(f"csv {self._num_fits}.{at}", old_bytes)
            header, _, rows = own_path.read_bytes().partition(b"\n")
            old = path.read_bytes()[:old_bytes] if path.exists() else b""
            if self.may_write(path):
                with atomic_write(path) as partial:
                    partial.write_bytes((old or header + b"\n") + rows)

    @contextmanager
    def _redirecting(self, logger: Any) -> Iterator[None]:
        """Give a `CSVLogger` a file of its own, which `_end_epoch` copies to the script's path."""
        settings = {"filename": logger.filename, "append": logger.append}
        path = Path(logger.filename).resolve()
        old_bytes = path.stat().st_size if logger.append and path.exists() else 0
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            self._csv_files.append((path, Path(folder, "log.csv"), old_bytes))
            vars(logger).update(filename=f"{folder}/log.csv", append=False, append_header=True)
            try:
                yield
            finally:
                vars(logger).update(settings)


def _has_own_batch_hook(callback: Any) -> bool:
    hooks = (getattr(callback, f"on_{kind}batch_end") for kind in ("", "train_"))
    return any(not str(getattr(hook, "__module__", "")).startswith("keras.") for hook in hooks)
