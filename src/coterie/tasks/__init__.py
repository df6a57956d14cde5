"""The built-in tasks, and the interfaces for custom ones. A task defines what is trained."""

from __future__ import annotations

from coterie.tasks.autoencoder import Autoencoder
from coterie.tasks.base import IndexedTask, NamedTask, StagedTask, Task
from coterie.tasks.clusters import Clusters
from coterie.tasks.contrastive import Contrastive
from coterie.tasks.kinds import from_spec, validate_task
from coterie.tasks.multitask import MultiTask
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.supervised import Supervised
from coterie.tasks.tables import MISSING, Table
from coterie.tasks.weighing import GradientConflictRule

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
