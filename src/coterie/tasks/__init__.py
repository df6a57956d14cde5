"""The built-in tasks, and the interfaces for custom ones. A task defines what is trained."""

from __future__ import annotations

from coterie.former_modules import former_submodule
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


def __getattr__(name: str) -> object:
    return former_submodule(__name__, name)
