"""Chooses the smallest encoding of activations that leaves the held-out loss unchanged."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.split.training.codecs import EXACT, LOSSY_CODECS
from coterie.split.training.step import Pipelines
from coterie.split.training.task import StageBatch

MAX_LOSS_CHANGE = 0.002  # relative
MAX_TRIAL_BATCHES = 16


async def choose_codec(pipelines: Pipelines, held_out: Sequence[StageBatch]) -> tuple[str, str]:
    """Evaluate the current weights with each codec, and return the chosen one with the reason."""
    batches = held_out[:: -(-len(held_out) // MAX_TRIAL_BATCHES)]
    exact_loss = await pipelines.evaluate(batches)
    for codec in LOSSY_CODECS:
        loss = await pipelines.evaluate(batches, codec)
        comparison = f"The held-out loss is {loss:.5g} with {codec} and {exact_loss:.5g} without."
        if abs(loss - exact_loss) <= MAX_LOSS_CHANGE * abs(exact_loss):
            return codec, f"A link is the bottleneck, so activations are compressed. {comparison}"
    return EXACT, f"A link is the bottleneck, but compression would do harm. {comparison}"
