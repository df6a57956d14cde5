"""The built-in tasks, and the interfaces for custom ones. A task defines what is trained."""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coterie.tasks.base import IndexedTask, NamedTask, StagedTask, Task
    from coterie.tasks.building.kinds import from_spec, validate_task
    from coterie.tasks.multi_task.tables import MISSING, Table
    from coterie.tasks.multi_task.task import MultiTask
    from coterie.tasks.multi_task.weighing import GradientConflictRule
    from coterie.tasks.prototypes import Prototypes
    from coterie.tasks.supervised import Supervised
    from coterie.tasks.unsupervised.autoencoder import Autoencoder
    from coterie.tasks.unsupervised.clusters import Clusters
    from coterie.tasks.unsupervised.contrastive import Contrastive

__all__ = [
    "MISSING",
    "Autoencoder",
    "Clusters",
    "Contrastive",
    "GradientConflictRule",
    "IndexedTask",
    "MultiTask",
    "NamedTask",
    "Prototypes",
    "StagedTask",
    "Supervised",
    "Table",
    "Task",
    "from_spec",
    "validate_task",
]
# These are imported on first use, so that the subprocess of an environment does not load torch.
_MODULES = (
    *("base", "building.kinds", "multi_task.tables", "multi_task.task", "multi_task.weighing"),
    *("prototypes", "supervised", "unsupervised.autoencoder", "unsupervised.clusters"),
    "unsupervised.contrastive",
)


def __getattr__(name: str) -> object:
    if name in __all__:
        modules = (importlib.import_module(f"{__name__}.{each}") for each in _MODULES)
        return next(getattr(module, name) for module in modules if hasattr(module, name))
    if not name.startswith("_") and importlib.util.find_spec(f"{__name__}.{name}"):
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
