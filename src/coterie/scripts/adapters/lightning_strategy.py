"""The strategy and the callback through which a Lightning Trainer reaches its `LightningFit`.

Both are mixins, because `lightning` and `pytorch_lightning` have separate base classes.
"""

from __future__ import annotations

import inspect
import os
from abc import ABC
from collections.abc import Iterator, Sized
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.scripts.adapters.lightning_fit import LightningFit
from coterie.scripts.adapters.lightning_internals import combine_epoch_metrics, combine_step_metrics
from coterie.scripts.adapters.lightning_progress import has_own_state
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.files.write_watcher import saving_checkpoint
from coterie.scripts.user_loop.proxies import LoaderProxy
from coterie.training.optimizer_state import needs_closure

if TYPE_CHECKING:
    Strategy = Any
else:
    Strategy = ABC  # as for Lightning's strategies, so that an instance can change its class

UNSUPPORTED_CALLBACKS = {
    *("BatchSizeFinder", "LearningRateFinder", "StochasticWeightAveraging", "ModelPruning")
}
LOST_METRICS_ERROR = (
    "After a failure or a resume, the training metrics of this epoch lack some samples, because "
    "each agent had added up only its own. Log them with on_epoch=False, and run again with "
    "--resume. To keep such metrics, start a new run without `loss_reduction`."
)


class TrainingLoader(LoaderProxy):
    """Stands for the training DataLoader in Lightning's loop."""

    def __init__(self, fit: LightningFit, loader: DataLoader[Any]) -> None:
        self._fit = fit
        self._loader = loader

    @property
    def original(self) -> Any:
        """The script's loader."""
        return self._loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._fit.epoch(self._loader)


class SharedStrategy(Strategy):  # type: ignore[misc]
    """Extends `SingleDeviceStrategy`."""

    fit: LightningFit

    @property
    def is_global_zero(self) -> bool:
        return self.fit.is_first

    def connect(self, model: Any) -> None:
        super().connect(model)
        self.fit.me.first_weights.offer(model, "Lightning's Trainer")

    def setup(self, trainer: Any) -> None:
        # The module may have built its layers in its own `setup`.
        self.fit.me.first_weights.offer(self.lightning_module, "Lightning's Trainer")
        super().setup(trainer)

    def process_dataloader(self, dataloader: Any) -> Any:
        if not self.lightning_module.trainer.training:
            return dataloader
        if not isinstance(dataloader, DataLoader) or not isinstance(dataloader.dataset, Sized):
            raise real_ranks_needed("shared/loader", "a stream or a custom loader")
        return TrainingLoader(self.fit, dataloader)

    def training_step(self, *args: Any) -> Any:
        return self.fit.training_step(super().training_step, *args)

    def backward(self, closure_loss: Tensor, optimizer: Any) -> Tensor:
        assert self.fit.part is not None
        run = partial(super().backward, optimizer=optimizer)
        self.fit.steps.backward(self.fit.part, closure_loss, run)
        return closure_loss.detach()

    def optimizer_step(self, optimizer: Any, closure: Any, model: Any = None) -> Any:
        return self.fit.optimizer_step(optimizer, closure)

    def all_gather(self, tensor: Tensor, *_: object, **__: object) -> Tensor:
        if self.lightning_module.trainer.training:
            raise real_ranks_needed("shared/gather", "`self.all_gather`")
        return tensor

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return self.fit.is_current and self.fit.agree("decision", bool(decision))

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        if not isinstance(obj, int | float):  # such as a path, which may differ by machine
            return obj
        return max(self.fit.collect("broadcast", (self.fit.is_first, obj)))[1]

    def save_checkpoint(self, checkpoint: Any, filepath: Any, storage_options: Any = None) -> None:
        """Write on the first agent, and on machines that do not see that agent's files."""
        fit = self.fit
        path = str(filepath)
        write = partial(self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options)
        if not fit.is_current:
            super().save_checkpoint(checkpoint, filepath, storage_options)
            return
        fit.steps.write_once("checkpoint", write)
        fit.update_rank()
        if path in fit.own_files or ("://" not in path and not os.path.exists(path)):
            fit.own_files.add(path)
            with saving_checkpoint():
                write()

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove on every agent, because the first one may die between saving and removing."""
        if self.fit.is_first or self.fit.is_current or str(filepath) in self.fit.own_files:
            with suppress(FileNotFoundError):
                self.checkpoint_io.remove_checkpoint(filepath)


class FitHooks:
    """The Trainer's first callback, which checks the script and combines its training metrics."""

    fit: LightningFit
    has_timed_validation: bool

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if stage != "fit":
            return
        kinds = {kind.__name__ for each in trainer.callbacks for kind in type(each).__mro__}
        if found := kinds & UNSUPPORTED_CALLBACKS:
            raise real_ranks_needed("shared/callback", ", ".join(sorted(found)))
        if self.fit.me.things is not None:
            raise real_ranks_needed("shared/second-training")
        if not module.automatic_optimization:
            raise real_ranks_needed("shared/manual", type(module).__name__)
        if "dataloader_iter" in signature_of(module.training_step).parameters:
            raise real_ranks_needed("shared/loader", "`dataloader_iter`")
        if _mentions(module.on_train_epoch_end, "all_gather"):
            raise real_ranks_needed("shared/gather", "`all_gather` in on_train_epoch_end")
        self.fit.trainer = trainer

    def on_train_start(self, trainer: Any, module: Any) -> None:
        if not isinstance(trainer.train_dataloader, DataLoader):
            raise real_ranks_needed("shared/loader")
        if self.has_timed_validation:
            raise real_ranks_needed("shared/timed-validation")
        if needs_closure(trainer.optimizers[0]):
            raise real_ranks_needed("shared/optimizer", type(trainer.optimizers[0]).__name__)
        for callback in trainer.callbacks:
            if hasattr(callback, "already_saved"):  # LightningCLI refuses to save its config twice
                callback.already_saved = True
        owners = [module, *filter(has_own_state, trainer.callbacks)]
        methods = [m for own in owners for kind in type(own).__mro__ for m in vars(kind).values()]
        self.fit.may_stop_alone = any(_mentions(method, "should_stop") for method in methods)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        if self.fit.has_begun:
            self.fit.steps.catch_up_with_end()
            self.fit.update_rank()

    def on_train_batch_end(self, trainer: Any, *_: object) -> None:
        fit = self.fit
        fit.follow_holders()
        is_logged = trainer.loggers and trainer.global_step % (trainer.log_every_n_steps or 1) == 0
        may_be_last = trainer.is_last_batch or fit.may_stop_alone  # Lightning logs when it stops
        if fit.part is not None and not fit.steps.is_open and (is_logged or may_be_last):
            is_copy = fit.steps.divides_calls and not fit.is_first
            num_samples = 0 if is_copy else len(fit.part.own)
            combine_step_metrics(trainer, num_samples, partial(fit.collect, "step metrics"))

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        self.fit.part = None
        has_metrics = combine_epoch_metrics(trainer, self._collect_totals)
        if has_metrics and self.fit.lacks_samples:
            raise JobError(LOST_METRICS_ERROR)
        self._find_first()

    def _collect_totals(self, totals: Any) -> list[Any]:
        """Return all agents' totals, or the most complete ones if each has counted every batch."""
        parts = self.fit.collect("epoch metrics", (self.fit.num_mirrored, totals))
        separate = [values for num_mirrored, values in parts if num_mirrored is None]
        return separate or [max(parts, key=lambda part: part[0] or 0, default=(0, totals))[1]]

    def on_validation_batch_start(
        self, trainer: Any, module: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0
    ) -> None:
        if self.fit.has_begun and batch_idx == 0:
            self.fit.steps.batches.num_other_draws += 1

    def on_validation_epoch_end(self, trainer: Any, module: Any) -> None:
        self._find_first()
        if self.fit.has_begun and not self.fit.is_current:
            trainer.limit_val_batches = 0  # callbacks now have the metrics that they monitor

    def on_train_end(self, trainer: Any, module: Any) -> None:
        if self.fit.has_begun:
            self.fit.steps.catch_up()  # in case the run had no step left for this agent
            self.fit.end_training()
            self._find_first()

    def _find_first(self) -> None:
        if self.fit.is_current and self.fit.trainer.state.fn == "fit":
            self.fit.steps.wait_for_first()
            self.fit.update_rank()


def _mentions(method: object, name: str) -> bool:
    """Return whether a method uses an attribute. Uses elsewhere are caught when they happen."""
    function: Any = inspect.unwrap(method) if inspect.isroutine(method) else None
    return hasattr(function, "__code__") and name in function.__code__.co_names
