"""Array-native environments and games, which step all of their copies at once."""

from __future__ import annotations

from coterie.tasks.environments.native.base import ArrayNative
from coterie.tasks.environments.native.crossings import Crossings
from coterie.tasks.environments.native.grids import Grids
from coterie.tasks.environments.native.job_shop import JobShop
from coterie.tasks.environments.native.spread import Spread

__all__ = ["ArrayNative", "Crossings", "Grids", "JobShop", "Spread"]
