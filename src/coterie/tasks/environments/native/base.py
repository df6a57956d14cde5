"""What array-native environments have in common: their state is a few arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from coterie.errors import CheckpointError, JobError


class ArrayNative:
    """`num` copies of an environment or game; `stored` names the arrays that steps change."""

    stored: ClassVar[tuple[str, ...]] = ()
    problems: Sequence[str] = ()

    def __init__(self, num: int, seed: int) -> None:
        self.num = num
        self.random = np.random.default_rng(seed)

    def state(self) -> dict[str, Any]:
        """The episodes that are under way, and the random numbers of later ones."""
        arrays = {name: getattr(self, name).tolist() for name in self.stored}
        return {**arrays, "random": self.random.bit_generator.state}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned; CheckpointError if it is of another environment."""
        for name in self.stored:
            if np.shape(state.get(name, ())) != getattr(self, name).shape:
                raise CheckpointError("they are of an environment with other settings")
            getattr(self, name)[:] = state[name]
        self.random.bit_generator.state = state["random"]

    def close(self) -> None:
        """Nothing is held."""


def check_counts(**counts: object) -> None:
    """Raise JobError for a setting that is no whole number of 1 or more."""
    for name, count in counts.items():
        if not isinstance(count, int) or count < 1:
            raise JobError(f"expected {name} to be a whole number of 1 or more, found {count!r}")
