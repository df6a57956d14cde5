"""Trains Lightning modules, with the optimizer and schedulers that they configure."""

from __future__ import annotations

from coterie.tasks.lightning.optimizers import configured, scheduled
from coterie.tasks.lightning.task import Lightning

__all__ = ["Lightning", "configured", "scheduled"]

# Job files, including stored ones, refer to these functions by this module's name.
configured.__module__ = scheduled.__module__ = __name__
