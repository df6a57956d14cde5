"""Applies changed hyperparameters to a resumed optimizer and its learning-rate schedulers.

PyTorch's `load_state_dict` overwrites them. A checkpoint therefore also has the settings with which
the optimizer was created, which tell a change by the user from one by a scheduler.
"""

from __future__ import annotations

import copy
import json
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from coterie.errors import CheckpointError, quoted

SETTINGS_KEY = "first_settings"
SCHEDULED_KEYS = {"lr", "momentum", "betas"}
DEVICE_KEYS = {"params", "param_names", "foreach", "fused", "capturable"}
NEW_RUN = "Restore the setting, or start a new run."
Schedule = tuple[Any, Callable[[], object]]  # a scheduler, and the function that advances it


def describe_settings(optimizer: Optimizer, scheduler: Any, every: str) -> str:
    """Return the hyperparameters of a new optimizer and scheduler as JSON."""
    groups = [
        {key: _plain(value) for key, value in group.items() if key not in DEVICE_KEYS}
        for group in optimizer.param_groups
    ]
    schedulers = [
        {"class": type(each).__name__, "every": every, **_plain(each.state_dict())}
        for each, _ in _schedules(scheduler)
        if isinstance(each, LRScheduler)
    ]
    return json.dumps({"groups": groups, "schedulers": schedulers})


@contextmanager
def keeping_changes(
    optimizer: Optimizer,
    scheduler: Any,
    own_text: str,
    state: dict[str, Any],
    position: Callable[[], int],
) -> Iterator[set[str]]:
    """Keep the settings that differ from a checkpoint's, while the block loads that checkpoint.

    A changed schedule continues from where it would be if the run had begun with it. After the
    block, the yielded set has the keys of the parameter groups that have got new values.

    Args:
        optimizer: An optimizer that has not stepped yet.
        scheduler: Its scheduler, or None.
        own_text: Their settings, from `describe_settings`.
        state: The checkpoint's state, which loses that of a scheduler of another class. If it has
            no settings, only a job's schedule can change.
        position: Returns the steps or epochs that a job's scheduler has to have counted.

    Raises:
        CheckpointError: If a change cannot be applied to the saved state.
    """
    schedules = _schedules(scheduler)
    has_plateau = any(isinstance(each, ReduceLROnPlateau) for each, _ in schedules)
    own = json.loads(own_text)
    saved_text = state.get(SETTINGS_KEY)
    is_of_job = isinstance(scheduler, LRScheduler)
    if saved_text is None and is_of_job and not has_plateau:
        saved_text = json.dumps({**own, "schedulers": []})
    if saved_text is None or saved_text == own_text:
        yield set()
        return
    saved = json.loads(saved_text)
    changed = [_changed_keys(*pair) for pair in zip(own["groups"], saved["groups"], strict=False)]
    _check_changes(optimizer, schedules, changed, saved["groups"])
    schedules = [each for each in schedules if isinstance(each[0], LRScheduler)]
    pairs = [*zip(own["schedulers"], saved["schedulers"], strict=False)]
    is_replaced = _classes(own) != _classes(saved)
    is_changed = any(changed) or any(_changed_keys(*pair) for pair in pairs)
    is_replayed = is_replaced or (is_changed and bool(schedules) and not has_plateau)
    fresh_groups = [dict(group) for group in optimizer.param_groups]
    fresh_states = [copy.deepcopy(each.state_dict()) for each, _ in schedules]
    if is_replaced and is_of_job:
        state["scheduler"] = None
    applied: set[str] = set()
    yield applied
    for group, fresh, keys in zip(optimizer.param_groups, fresh_groups, changed, strict=False):
        kept = keys | SCHEDULED_KEYS | (fresh.keys() - group.keys()) if is_replayed else keys
        group.update({key: fresh[key] for key in kept & fresh.keys()})
        applied |= kept
    if is_replayed:
        targets = [position() if is_of_job else each.last_epoch for each, _ in schedules]
        _replay(schedules, fresh_states, targets)
        return
    for (each, _), fresh, pair in zip(schedules, fresh_states, pairs, strict=True):
        each.load_state_dict(each.state_dict() | {key: fresh[key] for key in _changed_keys(*pair)})


def scheduled_rates(optimizers: Iterable[Optimizer]) -> list[float]:
    """Return the first learning rate of each parameter group that has a scheduler."""
    groups = (group for each in optimizers for group in each.param_groups)
    return [float(group["initial_lr"]) for group in groups if "initial_lr" in group]


def check_scheduled_rates(optimizers: Iterable[Optimizer], earlier: Sequence[float]) -> None:
    """Refuse new learning rates that the restored schedulers of real ranks would overwrite."""
    for old, new in zip(earlier, scheduled_rates(optimizers), strict=False):
        if old != new:
            raise CheckpointError(
                f"The learning rate has changed from {old:g} to {new:g}, but the script's "
                f"scheduler would continue with the old one. {NEW_RUN}"
            )


def _replay(schedules: list[Schedule], states: list[dict[str, Any]], targets: list[int]) -> None:
    for (each, _), state in zip(schedules, states, strict=True):
        each.load_state_dict(state)
    num_missing = [
        0 if isinstance(each, ReduceLROnPlateau) else target - getattr(each, "last_epoch", 0)
        for (each, _), target in zip(schedules, targets, strict=True)
    ]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch expects a step of the optimizer first.
        try:
            for number in range(max(num_missing, default=0)):
                for (_, step), num in zip(schedules, num_missing, strict=True):
                    if number < num:
                        step()
        except ValueError as error:
            raise CheckpointError(
                f"The changed schedule does not reach the checkpoint ({quoted(error)}). {NEW_RUN}"
            ) from error


def _check_changes(
    optimizer: Optimizer,
    schedules: list[Schedule],
    changed: list[set[str]],
    saved_groups: list[dict[str, Any]],
) -> None:
    foreign = [each for each, _ in schedules if not isinstance(each, LRScheduler)]
    for keys, saved in zip(changed, saved_groups, strict=False):
        if foreign and "initial_lr" in saved and "initial_lr" not in keys:
            keys.discard("lr")  # The scheduler has moved it.
        for key in sorted(keys):
            # These decide which tensors the optimizer's state has.
            lacks_buffer = key == "momentum" and not saved[key] and not isinstance(optimizer, SGD)
            if isinstance(saved[key], bool) or lacks_buffer:
                raise CheckpointError(
                    f"The optimizer's `{key}` cannot change when a run resumes, because the saved "
                    f"state depends on it. {NEW_RUN}"
                )
        if foreign and keys & {"lr", "initial_lr"}:
            raise CheckpointError(
                "The learning rate cannot change when this run resumes, because "
                f"{type(foreign[0]).__name__} is not a scheduler of PyTorch. {NEW_RUN}"
            )


def _schedules(scheduler: Any) -> list[Schedule]:
    if scheduler is None:
        return []
    if hasattr(scheduler, "inner_schedules"):  # those of a script or a Lightning module
        return [*scheduler.inner_schedules()]
    return [(scheduler, scheduler.step)]


def _classes(settings: Mapping[str, Any]) -> list[str]:
    return [each["class"] for each in settings["schedulers"]]


def _changed_keys(own: Mapping[str, Any], saved: Mapping[str, Any]) -> set[str]:
    """Compare the keys that both have, since another release of PyTorch may add some."""
    return {key for key in own.keys() & saved.keys() if own[key] != saved[key]}


def _plain(value: Any) -> Any:
    """Return the numbers and texts in a value, with None in place of everything else."""
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if isinstance(value, Tensor) and value.numel() == 1 and not value.is_meta:
        return value.item()
    return value if isinstance(value, int | float | str) else None
