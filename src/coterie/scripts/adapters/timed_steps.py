"""Fits the batches of an agent's queue into the steps that a framework counts.

The loop passes over steps without training until it reaches the step to which the next queued
samples belong. Its schedule therefore follows the group. It then waits within that step, and
repeats it for samples of the same or an earlier step, such as those of a lost agent. It leaves the
last step before a barrier only when all earlier samples are in the global weights.

A loop that evaluates, saves or ends elsewhere asks for another barrier. The other agents then train
what they have queued, up to the step at which their own loops ask for it.
"""

from __future__ import annotations

from itertools import chain

from coterie.scripts.adapters.script_batches import Items
from coterie.scripts.user_loop.steps.step_share import Share

NUM_SPARE_STEPS = 8  # before a barrier, for the last batches of a loop that cannot repeat a step


def step_for(own_step: int, steps: range, earliest: int, can_repeat: bool) -> int:
    """Return the step in which to train samples that the script alone would train in `own_step`.

    `steps` lie between two barriers, and `earliest` is the first one that the loop can still take.

    >>> [step_for(45, range(50), earliest, can_repeat=True) for earliest in (3, 47)]
    [45, 47]
    >>> [step_for(45, range(50), earliest, can_repeat=False) for earliest in (3, 50)]
    [42, 49]
    """
    wanted = own_step if can_repeat else min(own_step, steps.stop - NUM_SPARE_STEPS)
    return min(max(wanted, earliest, steps.start), steps[-1])


def fill_batches(items: Items, batches: list[Items], batch_size: int) -> tuple[list[Items], Share]:
    """Put leased samples first in a step's batches, and return the share that they make up.

    >>> fill_batches([7, 8, 9], [[0, 1], [2, 3]], batch_size=2)
    ([[7, 8], [9, 3]], Share(start=0, stop=3, total=4))
    >>> fill_batches([7, 8, 9], [[0]], batch_size=2)
    ([[7, 8], [9]], Share(start=0, stop=3, total=3))
    """
    filled = [*items, *list(chain(*batches))[len(items) :]]
    starts = range(0, len(filled), batch_size)
    return [filled[at : at + batch_size] for at in starts], Share(0, len(items), len(filled))
