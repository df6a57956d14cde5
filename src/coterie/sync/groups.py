"""Groups of agents that take every local step together and synchronise as one."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from coterie.errors import JobError, StrategyError
from coterie.sync.transforms import LocalTransform, is_count


class WorkerGrouping(LocalTransform):
    """The base class of the transforms that divide agents into groups. It follows `Every`.

    >>> isinstance(Islands(2), WorkerGrouping)
    True
    """

    @property
    def min_members(self) -> int:
        """The smallest number of agents in a group."""
        return 1

    def worker_groups(self, members: Sequence[str]) -> tuple[tuple[str, ...], ...]:
        """Return the agents of each group in order, or raise JobError if they cannot be divided."""
        raise NotImplementedError

    def worker_group_of(self, member: str, members: Sequence[str]) -> tuple[str, ...]:
        """Return the group that an agent belongs to."""
        return next(group for group in self.worker_groups(members) if member in group)


@dataclass(frozen=True, repr=False)
class Islands(WorkerGrouping):
    """Average every gradient within groups that have fast links, as in hierarchical local SGD.

    The groups synchronise with each other only after the local steps (Lin et al. 2020).

    Args:
        islands: The number of groups, or a tuple of agent names for each group.

    Raises:
        StrategyError: If a group is empty, or an agent is named twice.

    >>> Islands(2).worker_groups(["a", "b", "c", "d"])
    (('a', 'b'), ('c', 'd'))
    >>> Islands((("a", "c"), ("b",))).worker_groups(["a", "b"])
    (('a',), ('b',))
    """

    islands: int | tuple[tuple[str, ...], ...]

    def __post_init__(self) -> None:
        are_named = isinstance(self.islands, tuple) and all(
            isinstance(group, tuple) and group and all(isinstance(name, str) for name in group)
            for group in self.islands
        )
        names = [name for group in self.islands for name in group] if are_named else []  # type: ignore[union-attr]
        if not (is_count(self.islands) or names) or len(names) != len(set(names)):
            raise StrategyError(
                f"{self} needs a number of groups, or the agents of each group with every name "
                'once, as in Islands(2) or Islands((("a", "b"), ("c", "d"))).'
            )

    def worker_groups(self, members: Sequence[str]) -> tuple[tuple[str, ...], ...]:
        """Return the groups of the agents that are present, leaving out empty groups."""
        ordered = sorted(members)
        if isinstance(self.islands, int):
            num_groups = min(self.islands, len(ordered))
            bounds = [i * len(ordered) // num_groups for i in range(num_groups + 1)]
            return tuple(tuple(ordered[a:b]) for a, b in itertools.pairwise(bounds))
        known_names = {name for group in self.islands for name in group}
        if missing := [name for name in ordered if name not in known_names]:
            raise JobError(
                f"No group contains {', '.join(missing)}. Add every agent to a group in "
                "Islands(...)."
            )
        present_groups = (
            tuple(name for name in group if name in ordered) for group in self.islands
        )
        return tuple(group for group in present_groups if group)


@dataclass(frozen=True, repr=False)
class Pipeline(WorkerGrouping):
    """Split the model into stages on different agents, as in GPipe (Huang et al. 2019).

    Several pipelines synchronise like replicas. Agents that do not fill a pipeline are spares.

    Args:
        cuts: The names of the modules at which the second and later stages begin.
        micro_batches: The number of parts into which each batch is split.
        crew: Agent names in the order of their stages. The other agents follow in alphabetical
            order.

    Raises:
        StrategyError: If there is no cut, a name is repeated, or `micro_batches` is not positive.

    >>> Pipeline(("2",)).worker_groups(["a", "b", "c", "d", "e"])
    (('a', 'b'), ('c', 'd'), ('e',))
    >>> Pipeline(("2",), crew=("c", "a")).worker_groups(["a", "b", "c"])
    (('c', 'a'), ('b',))
    """

    cuts: tuple[str, ...]
    micro_batches: int = field(default=4, kw_only=True)
    crew: tuple[str, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        if not _are_unique_names(self.cuts) or not self.cuts:
            raise StrategyError(
                f"{self} needs the distinct names of the modules at which later stages begin, as "
                'in Pipeline(("body.2",)).'
            )
        if not is_count(self.micro_batches):
            raise StrategyError(
                f"The number of micro-batches in {self} must be a positive integer, such as 4."
            )
        if not _are_unique_names(self.crew):
            raise StrategyError(
                f"The crew in {self} must name distinct agents in the order of their stages, as "
                'in crew=("a", "b").'
            )

    def worker_groups(self, members: Sequence[str]) -> tuple[tuple[str, ...], ...]:
        """Return as many complete pipelines as possible, followed by any spare agents."""
        rest = sorted(name for name in members if name not in self.crew)
        ordered = [*(name for name in self.crew if name in members), *rest]
        size = self.min_members
        if len(ordered) < size:
            raise JobError(
                f"{self} has {size} stages and needs {size} agents, but has {len(ordered)}. Cut "
                "the model into fewer stages, or start more agents."
            )
        return tuple(tuple(ordered[i : i + size]) for i in range(0, len(ordered), size))

    @property
    def min_members(self) -> int:
        return len(self.cuts) + 1

    def pipeline_of(
        self, member: str, members: Sequence[str]
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the pipeline of an agent, and the agents whose samples it processes.

        The first pipeline also processes the samples of the spares.

        >>> Pipeline(("2",)).pipeline_of("b", ["a", "b", "c"])
        (('a', 'b'), ('a', 'b', 'c'))
        """
        groups = self.worker_groups(members)
        pipelines = [group for group in groups if len(group) == self.min_members]
        spares = tuple(name for group in groups[len(pipelines) :] for name in group)
        pipeline = next((group for group in pipelines if member in group), pipelines[0])
        return pipeline, (*pipeline, *spares) if pipeline == pipelines[0] else pipeline

    def effective_weights(self, weights: Mapping[str, float]) -> dict[str, float]:
        """Weight each agent by all the samples that its pipeline processed, and spares by 0.

        >>> Pipeline(("2",)).effective_weights({"a": 1.0, "b": 2.0, "c": 4.0})
        {'a': 7.0, 'b': 7.0, 'c': 0.0}
        """
        members = sorted(weights)
        effective = dict.fromkeys(weights, 0.0)
        for name in members:
            pipeline, sample_sources = self.pipeline_of(name, members)
            if name in pipeline:
                effective[name] = sum(weights[source] for source in sample_sources)
        return effective


def _are_unique_names(names: object) -> bool:
    return (
        isinstance(names, tuple)
        and all(isinstance(name, str) and name for name in names)
        and len(set(names)) == len(names)
    )
