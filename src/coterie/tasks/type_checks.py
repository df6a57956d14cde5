"""Checks for the class of a task or dataset that do not import that class.

Code that every job runs uses these in place of `isinstance`, so that a job loads only what it uses.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeGuard

if TYPE_CHECKING:
    from coterie.tasks.building.table_task import EncodedTableTask
    from coterie.tasks.fine_tuning import LanguageModel
    from coterie.tasks.multi_task.task import MultiTask
    from coterie.tasks.reinforcement.base import ReinforcementTask
    from coterie.tasks.sharing.datasets import RemoteSamples


def is_language_model(task: object) -> TypeGuard[LanguageModel]:
    """Return whether a task fine-tunes a causal language model."""
    return _is_instance(task, "coterie.tasks.fine_tuning", "LanguageModel")


def is_multi_task(task: object) -> TypeGuard[MultiTask]:
    """Return whether a task consists of several with a shared trunk."""
    return _is_instance(task, "coterie.tasks.multi_task.task", "MultiTask")


def is_reinforcement(task: object) -> TypeGuard[ReinforcementTask]:
    """Return whether a task trains a policy in an environment."""
    return _is_instance(task, "coterie.tasks.reinforcement.base", "ReinforcementTask")


def is_table(task: object) -> TypeGuard[EncodedTableTask]:
    """Return whether a task trains on the encoded rows of a table."""
    return _is_instance(task, "coterie.tasks.building.table_task", "EncodedTableTask")


def is_remote(dataset: object) -> TypeGuard[RemoteSamples]:
    """Return whether the samples of a dataset come from another machine."""
    return _is_instance(dataset, "coterie.tasks.sharing.datasets", "RemoteSamples")


def _is_instance(value: object, module: str, name: str) -> bool:
    # A class has no instances until its module has defined it.
    found = getattr(sys.modules.get(module), name, None)
    return found is not None and isinstance(value, found)
