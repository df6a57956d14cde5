"""Notices when a script begins to use a framework whose batches can be shared. Loads no torch."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from coterie.machine.dependencies.import_hooks import after_import

# These methods run before their framework looks for other ranks.
FIRST_CALLS = (
    ("accelerate", "Accelerator", "__init__"),
    ("transformers.training_args", "TrainingArguments", "__post_init__"),
    ("lightning.pytorch", "Trainer", "__init__"),
    ("pytorch_lightning", "Trainer", "__init__"),
)


def on_framework(notice: Callable[[str], None]) -> None:
    """Call `notice` with the name of a framework's class before each instance is initialised."""

    def watch(owner: str, method: str, module: ModuleType) -> None:
        if hasattr(found := getattr(module, owner, None), method):
            call_before(found, method, lambda: notice(owner))

    for module, owner, method in FIRST_CALLS:
        after_import(module, functools.partial(watch, owner, method))


def on_training(notice: Callable[[str], None]) -> None:
    """Call `notice` when the script creates an optimizer, or something that creates one later."""

    def watch(module: ModuleType) -> None:
        call_before(module.Optimizer, "__init__", lambda: notice("an optimizer"))

    after_import("torch.optim", watch)
    after_import("keras.optimizers", watch)
    on_framework(lambda name: None if name == "Accelerator" else notice(name))


def call_before(owner: object, name: str, hook: Callable[[], object]) -> None:
    """Make a function or method call `hook` first."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **options: Any) -> Any:
        hook()
        return original(*args, **options)

    setattr(owner, name, wrapped)
