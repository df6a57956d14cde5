"""Decides when waiting for input deserves a warning, and which remedy it names."""

from __future__ import annotations

MAX_WAITING_FRACTION = 0.2
MIN_WAITED_S = 5.0  # Less is not worth a user's attention, and the first batches are always late.
MIN_BATCH_WAIT_S = 0.001  # A step that is shorter still has nothing to gain from workers.

NO_WORKERS = "COTERIE_INPUT_WORKERS is 0, so no worker reads ahead. Remove that variable."
SLOW_LINK = (
    "The samples come from another machine. Copy the data to this one, or use a faster link."
)
SLOW_DATASET = (
    "Reading the samples takes longer than training on them. Give the job more CPU cores, keep the "
    "data on a local disk, or prepare the samples before training."
)


def starvation_warning(
    name: str, waited_s: float, elapsed_s: float, num_batches: int, remedy: str
) -> str:
    """Return a warning if an agent has waited for more than a fifth of the time, or else "".

    >>> starvation_warning("desk", 30.0, 60.0, 100, "Add cores.")
    'desk has waited for input for 50% of the time. Add cores.'
    >>> starvation_warning("desk", 10.0, 60.0, 100, "Add cores.")
    ''
    """
    allowed_s = max(MIN_WAITED_S, MIN_BATCH_WAIT_S * num_batches, MAX_WAITING_FRACTION * elapsed_s)
    if waited_s <= allowed_s:
        return ""
    fraction = min(1.0, waited_s / elapsed_s)
    return f"{name} has waited for input for {fraction:.0%} of the time. {remedy}"
