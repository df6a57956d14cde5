"""Who has how many samples in a round: what every member derives from the leases of all."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

from coterie.leases import Lease

NUM_KEPT = 4  # members of one process are rarely more rounds apart


@dataclass(frozen=True)
class RoundShares:
    """The members of a group, their leases of one round, and the trust in them.

    >>> leases = {"a": Lease(((0, 6),), 3), "b": Lease((), 1), "gone": Lease(((6, 8),), 2)}
    >>> shares = RoundShares(("a", "b", "idle"), leases, {"a": 0.5})
    >>> shares.cohort, shares.counted, shares.cohort_weights, shares.mean_steps
    (('a', 'b'), ('a',), {'a': 3.0, 'b': 0.0}, 1.75)
    """

    members: tuple[str, ...]
    leases: Mapping[str, Lease]
    trust: Mapping[str, float]

    @cached_property
    def cohort(self) -> tuple[str, ...]:
        """The members that have a lease."""
        return tuple(name for name in self.members if name in self.leases)

    @cached_property
    def sample_weights(self) -> Mapping[str, float]:
        """The samples of each lease, times the trust in its holder."""
        return {name: x.num_samples * self.trust.get(name, 1.0) for name, x in self.leases.items()}

    @cached_property
    def cohort_weights(self) -> Mapping[str, float]:
        """The same, of the cohort."""
        return {name: self.sample_weights[name] for name in self.cohort}

    @cached_property
    def total_weight(self) -> float:
        """Their sum."""
        return sum(self.cohort_weights.values())

    @cached_property
    def counted(self) -> tuple[str, ...]:
        """The members of the cohort whose weight is above zero."""
        return tuple(name for name, weight in self.cohort_weights.items() if weight > 0)

    @cached_property
    def ranks(self) -> Mapping[str, int]:
        """The position of each holder of a lease, by name."""
        return {name: rank for rank, name in enumerate(sorted(self.leases))}

    @cached_property
    def num_with_samples(self) -> int:
        """Leases that are not empty."""
        return sum(lease.num_samples > 0 for lease in self.leases.values())

    @cached_property
    def mean_steps(self) -> float:
        """The steps of a lease, weighted by samples; at least one."""
        leases = self.leases.values()
        num_samples = sum(lease.num_samples for lease in leases)
        num_weighted_steps = sum(lease.num_samples * lease.num_steps for lease in leases)
        return max(1.0, num_weighted_steps / max(1, num_samples))


_latest: tuple[RoundShares, ...] = ()


def shares_of(
    members: tuple[str, ...], leases: Mapping[str, Lease], trust: Mapping[str, float]
) -> RoundShares:
    """The shares of a round; the same object for the same objects, which nobody changes.

    Simulated members get one and the same order: a thousand of them derive its figures once.
    """
    global _latest
    for shares in _latest:
        if shares.members is members and shares.leases is leases and shares.trust is trust:
            return shares
    shares = RoundShares(members, leases, trust)
    _latest = (shares, *_latest[: NUM_KEPT - 1])
    return shares
