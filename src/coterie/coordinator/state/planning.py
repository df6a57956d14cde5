"""The plan in force, the decisions that led to it, and what was measured for them."""

from __future__ import annotations

from functools import lru_cache

from coterie.leases import EpochPart
from coterie.planner.cost.bandit import Bandit
from coterie.planner.cost.member_trust import Exclusion, UpdateStats
from coterie.planner.cost.online_regression import OnlineRegression
from coterie.planner.cost.statistical_efficiency import EfficiencyTracker
from coterie.planner.cost.throughput import MemberTimings, Throughput, ThroughputMeter
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import FIRST_SYNC_OVERHEAD_S, Decision, Layer, Link, Option

# A synchronisation takes as long as predicted, give or take 20 ms, and as much again for its bytes.
SYNC_COST_PRIOR = OnlineRegression(
    intercept=0.0, slope=1.0, intercept_variance=0.02**2, slope_variance=1.0
)
LINK_PROBE_INTERVAL_S = 10.0  # at first; doubled where probing explained nothing

_parse = lru_cache(maxsize=64)(parse)


class PlanningState:
    """The plan in force, the decisions that led to it, and members that take no full part."""

    def __init__(self, requested: Strategy | None) -> None:
        self.requested_strategy = requested  # by the job; None for "auto"
        self.plan: Option | None = None
        self.decisions: list[Decision] = []
        self.equal_shares_per_s: float | None = None  # predicted for equal shares under the plan
        self.logged_quorum = 0
        self.last_replan_check_s = 0.0
        self.report_delay_s = 0.0  # of the members, while they send files
        self.replan_cause = ""  # why to decide again before the next block
        self.waiting_reason = ""  # why the connected agents cannot train without others
        self.left_out: set[str] = set()  # connected agents without a share
        self.reprobe_waits: dict[str, Exclusion] = {}  # when those time their steps again
        self.trust: dict[str, float] = {}  # weights of members' samples, where not 1
        self.exclusions: dict[str, Exclusion] = {}  # members left out for deviating updates
        self.task_parts: tuple[EpochPart, ...] = ()  # who trains on what, where tasks have owners
        self.task_owners: dict[str, dict[str, float]] = {}  # by task: each owner's fraction

    @property
    def strategy(self) -> Strategy | None:
        """The plan's strategy."""
        return None if self.plan is None else _parse(self.plan.strategy)

    @property
    def is_asynchronous(self) -> bool:
        """Whether each member synchronises with the server alone, whenever it is ready."""
        return self.strategy is not None and self.strategy.exchange.asynchronous

    @property
    def requests_server(self) -> bool:
        """Whether the strategy in force, or else the requested one, needs a parameter server."""
        strategy = self.strategy or self.requested_strategy
        return strategy is not None and uses_server(strategy)

    def needs_equal_optimizers(self, layout: Layout | None) -> bool:
        """Whether all optimizers must hold the same state: each steps on one shared gradient."""
        strategy = self.strategy or self.requested_strategy
        if strategy is None or layout is None:
            return False
        shares_all = bool(self.task_parts) or strategy.narrowed(layout) == layout
        is_local = strategy.has_local_steps or self.is_asynchronous
        return shares_all and strategy.exchange.has_consensus and not is_local

    def excluded_members(self, now_s: float) -> set[str]:
        """Members that are left out for deviating updates."""
        return {name for name, exclusion in self.exclusions.items() if exclusion.until_s > now_s}


def uses_server(strategy: Strategy) -> bool:
    """Whether a strategy synchronises through a parameter server.

    >>> uses_server(parse("parameter-server()")), uses_server(parse("all-reduce"))
    (True, False)
    """
    return strategy.exchange.transport == "server"


class Measurements:
    """What was measured of devices, links, synchronisations and learning progress."""

    def __init__(self) -> None:
        self.model_layers: tuple[Layer, ...] = ()
        self.is_probing = False  # whether agents time their steps as soon as they are ready
        self.throughput = ThroughputMeter()
        self.solo_throughput: dict[str, Throughput] = {}  # by member: steps on the whole batch
        self.member_timings: dict[str, MemberTimings] = {}  # since the last update of estimates
        self.has_new_core_grant = False
        self.links: dict[frozenset[str], Link] = {}
        self.links_probed_by: set[str] = set()
        self.has_doubtful_links = False  # synchronisation times contradict them
        self.next_link_probe_s = 0.0
        self.link_probe_interval_s = LINK_PROBE_INTERVAL_S
        self.sync_cost = SYNC_COST_PRIOR  # measured against predicted seconds
        self.first_sync_overhead_s = FIRST_SYNC_OVERHEAD_S
        self.bandit = Bandit()  # results of strategy trials
        self.total_trial_s = 0.0
        self.update_stats: dict[str, UpdateStats] = {}  # by member: deviation from the others
        self.efficiency = EfficiencyTracker()  # of strategies, as far as losses show it

    @property
    def sync_overhead_s(self) -> float:
        """Seconds that each synchronisation takes beyond its prediction."""
        is_guess = self.sync_cost is SYNC_COST_PRIOR
        return self.first_sync_overhead_s if is_guess else self.sync_cost.intercept

    @property
    def has_learned_sync_cost(self) -> bool:
        """Whether a synchronisation was measured; its predicted time is a guess before."""
        return self.sync_cost.intercept_variance != SYNC_COST_PRIOR.intercept_variance

    def solo_per_s(self, name: str) -> float:
        """Samples per second of a member that trains alone on the whole batch; 0 if unknown."""
        throughput = self.solo_throughput.get(name)
        return (throughput.samples_per_s if throughput else None) or 0.0
