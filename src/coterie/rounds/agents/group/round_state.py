"""The records that an agent keeps about its rounds: shares, path, contribution, result and report.

Shape suffixes: N trainable parameters, K the shared part of them, P private values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import Any, NamedTuple

from torch import Tensor

from coterie.cluster.transport.control.messages import RoundReport
from coterie.cluster.transport.control.timed_messages import ScaledRound, TrainedEpoch
from coterie.leases import Lease
from coterie.machine.compute.host_copies import HostCopy
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.sync import large_vectors
from coterie.sync.exchange import SyncResult
from coterie.sync.groups import Pipeline
from coterie.sync.strategy import Memories, Strategy
from coterie.types import Layout, StepContext

NUM_KEPT_SHARES = 4  # the agents of one process are rarely more rounds apart
MIN_TIMING_S = 0.1  # shorter timings are merged with the next one
NUM_REPORTED_TIMINGS = 2  # the coordinator trusts two that agree

Batches = Sequence[list[int]]
Agreement = tuple[SyncResult, Memories]  # the result, and the strategy's memory after it
ComputeTiming = tuple[int, int, float]  # samples, steps, seconds


class Outcome(Enum):
    """How an attempt at a round has ended."""

    COMMITTED = auto()  # the result is applied
    IN_BACKGROUND = auto()  # the exchange continues during the next round's first steps
    RESTART = auto()  # the group has changed, and the round begins again if it is still valid


class Computation(Enum):
    """How an agent computes its update."""

    ALONE = auto()  # a plain optimizer step, without an exchange
    STREAMED = auto()  # a gradient that is all-reduced during the backward pass
    GRADIENT = auto()  # a gradient that is encoded and exchanged afterwards
    LOCAL_STEPS = auto()  # several optimizer steps, alone or in a fast-link group
    PIPELINE = auto()  # several optimizer steps on one stage of the model


@dataclass(frozen=True)
class RoundPath:
    """The choices that hold for all rounds with the same strategy, group and parameters."""

    computation: Computation
    is_own_mean: bool  # the agent is alone, and an exchange would return its gradient unchanged
    has_private_values: bool  # see `private_parameters`
    is_sliced: bool  # this and the next two save the memory of large models: see `large_vectors`
    confirms_results: bool
    applies_in_place: bool


def choose_path(
    strategy: Strategy, layout: Layout, is_alone: bool, has_user_loop: bool, has_private: bool
) -> RoundPath:
    """Choose how an agent computes, exchanges and applies its updates.

    >>> from coterie.sync import parse
    >>> layout, recipes = Layout(("w",), ((2,),)), ("all-reduce", "all-reduce-int8", "diloco(8)")
    >>> [choose_path(parse(r), layout, False, False, False).computation.name for r in recipes]
    ['STREAMED', 'GRADIENT', 'LOCAL_STEPS']
    """
    is_plain = strategy.is_plain_average and not has_private
    if isinstance(strategy.worker_grouping, Pipeline):
        computation = Computation.PIPELINE
    elif strategy.has_local_steps:
        computation = Computation.LOCAL_STEPS
    elif is_plain and not is_alone:
        computation = Computation.STREAMED
    elif is_plain and strategy.keeps_gradients_on_device and not has_user_loop:
        computation = Computation.ALONE
    else:
        computation = Computation.GRADIENT
    return RoundPath(
        computation,
        is_own_mean=is_plain and is_alone,
        has_private_values=has_private,
        is_sliced=large_vectors.reduces_whole(strategy, layout),
        confirms_results=large_vectors.confirms_results(strategy, layout),
        applies_in_place=large_vectors.applies_in_place(strategy, layout),
    )


class RoundShares:
    """Each agent's share of a round, which every agent derives from the leases of all.

    >>> leases = {"a": Lease(((0, 6),), 3), "b": Lease((), 1), "gone": Lease(((6, 8),), 2)}
    >>> shares = RoundShares(("a", "b", "idle"), leases, {"a": 0.5})
    >>> shares.cohort, shares.counted, shares.cohort_weights, shares.mean_steps
    (('a', 'b'), ('a',), {'a': 3.0, 'b': 0.0}, 1.75)
    """

    def __init__(
        self, members: tuple[str, ...], leases: Mapping[str, Lease], trust: Mapping[str, float]
    ) -> None:
        self.members = members
        self.leases = leases
        self.trust = trust
        self.cohort = tuple(filter(leases.__contains__, members))
        self.ranks: dict[str, int] = {}
        self.num_steps: dict[str, int] = {}
        self.sample_weights: dict[str, float] = {}
        self.num_with_samples = num_samples = num_weighted_steps = 0
        self.has_samples = False  # whether any agent of the cohort has samples
        for rank, name in enumerate(sorted(leases)):  # one pass, since it runs in every round
            samples, steps = leases[name].num_samples, leases[name].num_steps
            self.ranks[name] = rank
            self.num_steps[name] = steps
            self.sample_weights[name] = samples * trust.get(name, 1.0)
            self.num_with_samples += samples > 0
            self.has_samples = self.has_samples or (samples > 0 and name in members)
            num_samples += samples
            num_weighted_steps += samples * steps
        self.mean_steps = max(1.0, num_weighted_steps / max(1, num_samples))

    @cached_property
    def cohort_weights(self) -> Mapping[str, float]:
        """The weight of each agent that is present and has a lease."""
        return self.weights_of(self.cohort)

    @cached_property
    def total_weight(self) -> float:
        """The sum of the cohort's weights."""
        return sum(self.cohort_weights.values())

    @cached_property
    def counted(self) -> tuple[str, ...]:
        """The agents of the cohort whose weight is above zero."""
        return tuple(name for name, weight in self.cohort_weights.items() if weight > 0)

    def weights_of(self, cohort: tuple[str, ...]) -> dict[str, float]:
        """Return the samples of these agents, each multiplied by the trust in the agent."""
        return {name: self.sample_weights[name] for name in cohort}


NO_SHARES = RoundShares((), {}, {})
_latest: tuple[RoundShares, ...] = ()


def shares_of(
    members: tuple[str, ...], leases: Mapping[str, Lease], trust: Mapping[str, float]
) -> RoundShares:
    """Return the shares of a round, cached by the identity of the arguments.

    Simulated agents all receive the same order, so a thousand of them derive the shares only once.
    """
    global _latest
    for shares in _latest:
        if shares.members is members and shares.leases is leases and shares.trust is trust:
            return shares
    shares = RoundShares(members, leases, trust)
    _latest = (shares, *_latest[: NUM_KEPT_SHARES - 1])
    return shares


@dataclass
class RoundWork:
    """An agent's work in one round: what it was given, and what it has computed so far."""

    round: int
    num_samples: int = 0
    num_steps: int = 0
    loss_sum: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0  # encoding, and waiting for others
    data_epoch: int = 0
    shares: RoundShares = NO_SHARES  # as they were when the round began
    batches: Batches = ()
    has_all_gradients: bool = False  # whether it is known that no parameter's gradient is missing
    skip_reason: str = ""  # why it contributes nothing
    gradient_norms: Sequence[tuple[Tensor, float]] = ()  # of its local steps, with their weights
    is_judged: bool = False  # whether the agents have compared their values
    outlier_reason: str = ""  # why its update has lost most of its weight
    is_step_skipped: bool = False  # by a user's loop, on purpose
    missed_step_reason: str = ""  # why its fast-link group took a step without it
    excess_cost: float = 0.0  # see RoundReport


@dataclass(frozen=True)
class Contribution:
    """An agent's encoded update. It is kept until the round is committed, even if agents leave."""

    work: RoundWork
    weight: float  # 0 if it does not count
    update_N: Tensor  # the gradient, or the global minus the local parameters
    payload: Tensor
    memory: Memories  # the strategy's memory if the contribution counts
    ctx: StepContext
    private_P: Tensor | None = None  # summed too; see `private_parameters`
    # The parameters without a gradient, if `update_N` was freed and only has its shape left.
    missing: tuple[str, ...] | None = None


@dataclass
class PendingSync:
    """A contribution whose round is not committed yet."""

    contribution: Contribution
    commit: Callable[..., EffectGenerator[None]]  # applies the result, like `step.commit`
    collective: Any = None  # the handle of an exchange that runs in the background
    next_round: int = 0  # the round that is computed meanwhile
    is_dropped: bool = False  # whether it was given up without being committed


@dataclass(frozen=True)
class RoundResult:
    """The result of an exchange, kept for an agent that missed it."""

    round: int  # 0 if there is no result
    agreed_K: Tensor | None
    weights: Mapping[str, float]  # of the agents that were counted
    private_P: Tensor | None = None  # the sum of the private values


NO_RESULT = RoundResult(0, None, {})


class UpdateNorms(NamedTuple):
    """How an agent's update compares with the result. The values may still be on their way."""

    products: HostCopy  # the squared norms of the update and of the result, and their dot product
    num_samples: float
    weight_fraction: float

    def read(self) -> tuple[float, float, float, float, float]:
        """Return the five numbers of `RoundReport.norms`."""
        own, agreed, product = self.products.wait().tolist()
        return own, agreed, product, self.num_samples, self.weight_fraction


@dataclass
class PendingReport:
    """The work that an agent has done since its last report to the coordinator."""

    first_round: int = 0
    last_round: int = 0
    cohort: tuple[str, ...] = ()
    num_samples: int = 0
    num_steps: int = 0
    loss_sum: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    gap_s: float = 0.0
    started_at_s: float = 0.0
    digest: int | None = None
    sketch: str | None = None
    digest_s: float = 0.0
    realign_s: float = 0.0
    norms: UpdateNorms | None = None
    scaled: ScaledRound | None = None
    edits_gradients: bool = False  # see RoundReport
    compute_timings: list[ComputeTiming] = field(default_factory=list)
    excess_cost: float = 0.0  # see RoundReport
    padding_s: float = 0.0
    in_steps_s: float = 0.0  # see RoundReport
    trained: tuple[TrainedEpoch, ...] | None = None  # see RoundReport
    background_s: float = 0.0
    _timing_began_s: float = 0.0  # of the latest timing
    _timing_ended_s: float = 0.0

    @property
    def _is_short(self) -> bool:
        duration_s = self._timing_ended_s - self._timing_began_s
        return bool(self.compute_timings) and duration_s < MIN_TIMING_S

    def add_compute_time(self, samples: int, steps: int, seconds: float, now_s: float) -> None:
        """Record a computation that ended at `now_s`, merged with the previous one if that is
        short.

        >>> report = PendingReport(started_at_s=1.0)
        >>> for now_s in (1.05, 1.2, 1.35):
        ...     report.add_compute_time(8, 1, 0.05, now_s)
        >>> report.compute_timings
        [(16, 2, 0.1), (8, 1, 0.05)]
        """
        timing = samples, steps, seconds
        if self._is_short:
            self.compute_timings[-1] = _merge_timings(self.compute_timings[-1], timing)
        else:
            self._timing_began_s = (
                self._timing_ended_s if self.compute_timings else self.started_at_s
            )
            self.compute_timings.append(timing)
        self._timing_ended_s = now_s

    def add_step_time(self, seconds: float) -> None:
        """Add the time of an optimizer step to the last timing."""
        self.compute_s += seconds
        if self.compute_timings:
            self.compute_timings[-1] = _merge_timings(self.compute_timings[-1], (0, 0, seconds))

    def _latest_timings(self) -> tuple[ComputeTiming, ...]:
        """Return the latest timings, with a short final one merged into its predecessor."""
        if self._is_short and len(self.compute_timings) > 1:
            *before, last, short = self.compute_timings
            return (*before, _merge_timings(last, short))[-NUM_REPORTED_TIMINGS:]
        return tuple(self.compute_timings[-NUM_REPORTED_TIMINGS:])

    def can_include(self, round_number: int, cohort: tuple[str, ...]) -> bool:
        """Return whether a round can join this report, as the next round of the same agents.

        >>> PendingReport(1, 2, ("a", "b")).can_include(3, ("a",))
        False
        """
        if not self.last_round:
            return True
        are_same = cohort == self.cohort or set(cohort) == set(self.cohort)
        return round_number == self.last_round + 1 and are_same

    def add_round(self, work: RoundWork, cohort: tuple[str, ...]) -> None:
        """Add a round that was committed together with `cohort`."""
        self.add_empty_round(work.round, cohort)
        self.num_samples += work.num_samples
        self.num_steps += work.num_steps
        self.loss_sum += work.loss_sum
        self.compute_s += work.compute_s
        self.excess_cost += work.excess_cost
        self.exchange_s += work.exchange_s

    def add_empty_round(self, round_number: int, cohort: tuple[str, ...]) -> None:
        """Add a round in which this agent trained on nothing."""
        self.first_round = self.first_round or round_number
        self.last_round = round_number
        self.cohort = cohort

    def to_message(
        self, group_version: int, get_granted_cores: Callable[[], float | None] = lambda: None
    ) -> RoundReport | None:
        """Build the report's message, or return None if no round was committed.

        >>> PendingReport().to_message(group_version=1) is None
        True
        """
        if not self.last_round:
            return None
        return RoundReport(
            group_version=group_version,
            first_round=self.first_round,
            last_round=self.last_round,
            cohort=self.cohort,
            num_samples=self.num_samples,
            num_steps=self.num_steps,
            loss=self.loss_sum / max(1, self.num_samples),
            compute_s=max(0.0, self.compute_s),  # differences of clocks may be just below 0
            exchange_s=max(0.0, self.exchange_s),
            in_steps_s=max(0.0, self.in_steps_s),
            regroup_gap_s=self.gap_s,
            digest=self.digest,
            sketch=self.sketch,
            digest_s=self.digest_s,
            realign_s=self.realign_s,
            norms=self.norms.read() if self.norms else None,
            scaled=self.scaled,
            trained=self.trained,
            background_s=self.background_s,
            padding_s=max(0.0, self.padding_s),
            excess_cost=self.excess_cost,
            compute_timings=tuple((n, k, max(0.0, s)) for n, k, s in self._latest_timings()),
            cores=get_granted_cores(),
            edits_gradients=self.edits_gradients,
        )


def _merge_timings(one: ComputeTiming, other: ComputeTiming) -> ComputeTiming:
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]
