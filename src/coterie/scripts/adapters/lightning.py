"""Runs Lightning's `Trainer.fit` on several agents, with `lightning` or `pytorch_lightning`.

Each agent has a Trainer for a single device, whose strategy shares the batches and the steps.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import ModuleType
from typing import Any

from coterie.errors import JobError
from coterie.scripts.adapters.lightning_fit import LightningFit
from coterie.scripts.adapters.lightning_internals import (
    keep_csv_rows,
    keeping_total,
    prepare_data_in_turns,
)
from coterie.scripts.adapters.lightning_strategy import FitHooks, SharedStrategy, TrainingLoader
from coterie.scripts.adapters.patching import AdaptedScript, Library, RealRanksNeeded
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.unsupported import is_called_by_script, script_place
from coterie.scripts.files.write_watcher import current_watcher

Original = Callable[..., Any]
SEVERAL_DEVICES = "The Trainer requests {0} devices, each with a batch of its own."
DEVICES_REMEDY = (
    " With shared batches, the DataLoader's batch size is the global one. Multiply it by {0} and "
    "set `devices=1`, or pass --script-mode real-ranks --ranks {0}."
)
STOP_ERROR = (
    "The script sets `trainer.should_stop` within an epoch at {place}, where the agents do not "
    "agree on it. Set it directly in a method of the LightningModule or a callback, and run the "
    "script again with --resume."
)
_REPLACED_STRATEGIES = ("auto", "ddp", "single_device", "DDPStrategy", "SingleDeviceStrategy")


def patch(package: ModuleType) -> None:
    """Patch `lightning.pytorch` or `pytorch_lightning`."""
    library = Library(package.__name__.partition(".")[0], (2, 2))
    library.patch(package.Trainer, "__init__", functools.partial(_create, package, library))
    library.patch(package.Trainer, "train_dataloader", _own_loader)
    library.patch(package.Trainer, "is_global_zero", _is_global_zero)
    library.patch(package.Trainer, "__setattr__", _set_attribute)
    library.patch(package.LightningModule, "log", _log)
    library.patch(package.LightningModule, "lr_scheduler_step", _step_scheduler)
    library.patch(package.callbacks.ModelCheckpoint, "format_checkpoint_name", _checkpoint_name)
    library.patch(package, "loggers.csv_logs.ExperimentWriter._check_log_dir_exists", _open_csv)
    library.patch(package, "loggers.csv_logs.ExperimentWriter.save", _save_csv)
    prepare = "trainer.connectors.data_connector._DataConnector.prepare_data"
    library.patch(package, prepare, lambda _, run, own: prepare_data_in_turns(run, own))
    library.patch(package, "loops._TrainingEpochLoop.on_advance_end", _check_stop)
    library.patch(package, "loops._FitLoop.on_advance_end", _check_stop)
    # Lightning would end the script, and so the run, when one agent is preempted.
    signals = "trainer.connectors.signal_connector._SignalConnector.register_signal_handlers"
    library.patch(package, signals, lambda *_: None)
    library.expect(package.LightningModule, "_on_before_batch_transfer")  # needed after a failure


def _create(
    package: Any,
    library: Library,
    script: AdaptedScript,
    create: Original,
    trainer: Any,
    **options: Any,
) -> None:
    library.require_supported()
    fit = script.state(LightningFit)
    me = script.me
    create(trainer, **_for_one_device(package, script, options))
    kind = type(trainer.strategy)
    trainer.strategy.__class__ = type(kind.__name__, (SharedStrategy, kind), {"fit": fit})
    is_timed = isinstance(options.get("val_check_interval"), str | dict | timedelta)
    members = {"fit": fit, "has_timed_validation": is_timed and not trainer.fast_dev_run}
    trainer.callbacks.insert(0, type("FitHooks", (FitHooks, package.Callback), members)())
    fit.attach(me, package, trainer)


def _for_one_device(package: Any, script: AdaptedScript, options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a Trainer that starts no processes and ignores the cluster."""
    strategy = options.get("strategy", "auto")
    name = strategy if isinstance(strategy, str) else type(strategy).__name__
    if not name.startswith(_REPLACED_STRATEGIES):
        raise real_ranks_needed("shared/sharding", f"`Trainer(strategy={name})`")
    _check_devices(script, _count(options.get("devices", "auto")) * options.get("num_nodes", 1))
    environments = sys.modules[package.plugins.ClusterEnvironment.__module__.rpartition(".")[0]]
    given = options.get("plugins") or []
    plugins = given if isinstance(given, list | tuple) else [given]
    plugins = [each for each in plugins if not isinstance(each, environments.ClusterEnvironment)]
    plugins.append(environments.LightningEnvironment())
    return {**options, "strategy": "auto", "devices": 1, "num_nodes": 1, "plugins": plugins}


def _count(devices: int | str | Sequence[int]) -> int:
    """Return the number of devices in `Trainer(devices=...)`, or 1 for "auto" and -1.

    >>> _count(4), _count("4"), _count("0, 2"), _count([1]), _count("auto"), _count(-1)
    (4, 4, 2, 1, 1, 1)
    """
    if not isinstance(devices, int | str):
        return len(devices)
    if str(devices).isdigit():
        return int(devices)
    return len(str(devices).rstrip(", ").split(","))


def _check_devices(script: AdaptedScript, num_devices: int) -> None:
    """Use real ranks for a Trainer with several devices, or raise JobError if their number differs.

    Under DDP, each device has its own batch, so shared batches would shrink the global batch.
    """
    if num_devices <= 1:
        return
    job = script.context.job
    text = (SEVERAL_DEVICES + DEVICES_REMEDY).format(num_devices)
    if job.script_mode != "auto":
        script.me.warn(text)
    elif num_devices == job.num_ranks:
        raise RealRanksNeeded(SEVERAL_DEVICES.format(num_devices))
    else:
        raise JobError(text)


def _own_loader(_: AdaptedScript, get: Original, trainer: Any) -> Any:
    """Return the script's loader, so that a hook can read it without beginning an epoch."""
    loader = get(trainer)
    return loader.original if isinstance(loader, TrainingLoader) else loader


def _is_global_zero(script: AdaptedScript, get: Original, trainer: Any) -> Any:
    fit = script.state(LightningFit)
    if fit.has_begun and not fit.steps.is_open and is_called_by_script():
        script.me.has_main_code = True  # A hook between two steps may save.
    return get(trainer)


def _set_attribute(
    script: AdaptedScript, assign: Original, trainer: Any, name: str, value: Any
) -> None:
    """Refuse a `should_stop` that the agents do not synchronise, since some might train on."""
    if name == "should_stop" and value and is_called_by_script():
        fit = script.state(LightningFit)
        if fit.has_begun and not (fit.agrees_on_stop or script.me.is_alone):
            raise JobError(STOP_ERROR.format(place=script_place()))
    assign(trainer, name, value)


def _log(
    script: AdaptedScript,
    log: Original,
    module: Any,
    name: str,
    value: Any,
    *args: Any,
    **options: Any,
) -> None:
    """Keep repeated steps and filler batches out of the metrics of an epoch."""
    fit = script.state(LightningFit)
    if fit.is_repeating:
        return
    if fit.is_counted or not fit.trainer.training:
        log(module, name, value, *args, **options)
        return
    with keeping_total(fit.trainer, name):
        log(module, name, value, *args, **options | {"batch_size": 0})


def _step_scheduler(
    script: AdaptedScript, step: Original, module: Any, scheduler: Any, metric: Any
) -> None:
    fit = script.state(LightningFit)
    step(module, scheduler, None if metric is None else fit.agree("plateau", float(metric)))


def _checkpoint_name(script: AdaptedScript, name_of: Original, *args: Any, **options: Any) -> str:
    """Use the first agent's file name, which may contain a metric."""
    folder, name = os.path.split(name_of(*args, **options))
    return str(os.path.join(folder, script.state(LightningFit).agree("file name", name)))


def _check_stop(script: AdaptedScript, finish: Original, *args: Any) -> None:
    """Enclose the end of a batch or an epoch, since no public hook runs after all others."""
    script.state(LightningFit).agree_on_stop()
    finish(*args)
    script.state(LightningFit).agree_on_stop()


def _save_csv(script: AdaptedScript, save: Original, writer: Any) -> None:
    keep_csv_rows(writer)  # Another agent may have added columns meanwhile.
    save(writer)


def _open_csv(script: AdaptedScript, clear: Original, writer: Any) -> None:
    """Continue a file that the run has begun in another process, instead of deleting it."""
    is_continued = script.state(LightningFit).has_begun
    watcher = current_watcher()
    if watcher and (name := watcher.name_of(os.path.realpath(writer.metrics_file_path))):
        watcher.tables.add(name)
        record = watcher.files.own(name)
        is_continued |= record is not None and not watcher.has_written(record)
    (keep_csv_rows if is_continued else clear)(writer)
