"""Keeps the agents' batches large enough for BatchNorm, which sees each of them alone."""

from __future__ import annotations

from coterie.world import Option, World

MIN_NORMALISED_SAMPLES = 16  # Below this, accuracy falls quickly (Wu and He 2018).


def suits_batch_norm(world: World, option: Option) -> bool:
    """Return whether BatchNorm's statistics would be about as exact as on one machine.

    Their variance falls with an agent's batch, and its weight grows with it. The mean batch size
    therefore decides.
    """
    if not world.has_batch_norm:
        return True
    mean_batch = sum(option.shares.values()) / len(option.shares)
    return mean_batch >= min(MIN_NORMALISED_SAMPLES, world.batch)
