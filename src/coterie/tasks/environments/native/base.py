"""The base class of array-native environments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from coterie.errors import CheckpointError, JobError


class ArrayNative:
    """The base class of environments and games that keep the state of all copies in arrays.

    Subclasses set `spaces`, implement `reset(which)` and `step(which, actions)`, and list the
    arrays that these change in `stored`, so that checkpoints can save them.

    Args:
        num: The number of parallel copies.
        seed: The seed of the generator `random`.
    """

    stored: ClassVar[tuple[str, ...]] = ()
    problems: Sequence[str] = ()

    def __init__(self, num: int, seed: int) -> None:
        self.num = num
        self.random = np.random.default_rng(seed)

    def state(self) -> dict[str, Any]:
        """Return the stored arrays and the random state as plain values."""
        arrays = {name: getattr(self, name).tolist() for name in self.stored}
        return {**arrays, "random": self.random.bit_generator.state}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved state, or raise CheckpointError if its arrays have other shapes."""
        for name in self.stored:
            if np.shape(state.get(name, ())) != getattr(self, name).shape:
                raise CheckpointError("They come from an environment with different settings.")
            getattr(self, name)[:] = state[name]
        self.random.bit_generator.state = state["random"]

    def close(self) -> None:
        """Release any resources. The base class holds none."""


def check_counts(**counts: object) -> None:
    """Raise JobError unless each setting is a whole number of at least 1."""
    for name, count in counts.items():
        if not isinstance(count, int) or count < 1:
            raise JobError(f"`{name}` must be a whole number of at least 1, but is {count!r}.")
