"""Reports what a script does that works with real ranks, but not with shared batches."""

from __future__ import annotations

from coterie.config.support import RESTRICTIONS
from coterie.scripts.adapters.patching import RealRanksNeeded


def real_ranks_needed(key: str, detail: str = "") -> RealRanksNeeded:
    """Return the error for a row of the table of restrictions. The run adds the remedy.

    >>> print(real_ranks_needed("shared/optimizers"))
    The script uses several optimizers, which shared batches do not support.
    """
    feature = RESTRICTIONS[key].feature + (f" ({detail})" if detail else "")
    return RealRanksNeeded(f"The script uses {feature}, which shared batches do not support.")
