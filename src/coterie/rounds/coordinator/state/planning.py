"""The current plan, the decisions that led to it, and the measurements behind them."""

from __future__ import annotations

from functools import lru_cache

from coterie.leases import EpochPart
from coterie.planner.cost.bandit import Bandit
from coterie.planner.cost.drift import DriftMeter
from coterie.planner.cost.member_losses import MemberLosses
from coterie.planner.cost.member_trust import Exclusion, UpdateStats
from coterie.planner.cost.noise_scale import NoiseMeter
from coterie.planner.cost.round_errors import FluctuationMeter, PredictionErrors
from coterie.planner.cost.speed_update import OnlineRegression
from coterie.planner.cost.statistical_efficiency import EfficiencyTracker
from coterie.planner.cost.throughput import MemberTimings, Throughput, ThroughputMeter
from coterie.sync.gradient_slopes import GradientSlopes
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.world import FIRST_SYNC_OVERHEAD_S, Decision, Layer, Link, Option

# The prior cost of a synchronisation is as predicted, ± 20 ms and ± 100 % of its transfer time.
SYNC_COST_PRIOR = OnlineRegression(
    intercept=0.0, slope=1.0, intercept_variance=0.02**2, slope_variance=1.0
)
LINK_PROBE_INTERVAL_S = 10.0  # doubled whenever probing finds no change
ROUTINE_PROBE_INTERVAL_S = 1800.0  # of training with exchanges that computation hides

_parse = lru_cache(maxsize=64)(parse)


class PlanningState:
    """The current plan, the decisions that led to it, and the agents that it leaves out."""

    def __init__(self, requested: Strategy | None) -> None:
        self.requested_strategy = requested  # None for "auto"
        self.plan: Option | None = None
        self.decisions: list[Decision] = []
        self.draft: Decision | None = None  # of the first plan, from before its group was formed
        self.equal_shares_per_s: float | None = None  # predicted for equal shares under the plan
        self.is_unstable = False  # whether training has proved too fragile for inexact steps
        self.is_approximate = False  # whether `auto` has used an approximate strategy
        self.announced_efficiency = 1.0  # see `quality_notice`
        self.logged_quorum = 0
        self.last_replan_check_s = 0.0
        self.report_delay_s = 0.0  # how late agents report while they send files
        self.replan_cause = ""  # why to decide again before the next block
        self.waiting_reason = ""  # why the connected agents cannot train without others
        self.left_out: set[str] = set()  # connected agents without a share
        self.reprobe_waits: dict[str, Exclusion] = {}  # when idle agents time their steps again
        self.trust: dict[str, float] = {}  # the weights of agents' samples that are not 1
        self.exclusions: dict[str, Exclusion] = {}  # agents that are excluded for outlying updates
        self.task_parts: tuple[EpochPart, ...] = ()  # who trains on what, where tasks have owners
        self.task_owners: dict[str, dict[str, float]] = {}  # by task: each owner's fraction

    @property
    def strategy(self) -> Strategy | None:
        """The plan's strategy."""
        return None if self.plan is None else _parse(self.plan.strategy)

    @property
    def is_scaled(self) -> bool:
        """Whether the plan has timed rounds that scale their steps."""
        return self.strategy is not None and self.strategy.is_scaled

    @property
    def requests_server(self) -> bool:
        """Whether the current or else the requested strategy needs a parameter server."""
        strategy = self.strategy or self.requested_strategy
        return strategy is not None and uses_server(strategy)

    def excluded_members(self, now_s: float) -> set[str]:
        """Return the agents that are excluded for sending outlying updates."""
        return {name for name, exclusion in self.exclusions.items() if exclusion.until_s > now_s}


def uses_server(strategy: Strategy) -> bool:
    """Return whether a strategy synchronises through a parameter server.

    >>> uses_server(parse("parameter-server()")), uses_server(parse("all-reduce"))
    (True, False)
    """
    return strategy.exchange.transport == "server"


class Measurements:
    """The measurements of devices, links, synchronisations and training progress."""

    def __init__(self) -> None:
        self.model_layers: tuple[Layer, ...] = ()
        self.is_probing = False  # whether agents time their steps as soon as they are ready
        self.throughput = ThroughputMeter()
        self.solo_throughput: dict[str, Throughput] = {}  # by member: steps on the whole batch
        self.member_timings: dict[str, MemberTimings] = {}  # since the last update of estimates
        self.has_new_core_grant = False
        self.links: dict[frozenset[str], Link] = {}
        self.has_doubtful_links = False  # synchronisation times contradict them
        self.next_link_probe_s = 0.0
        self.routine_probe_elapsed_s = ROUTINE_PROBE_INTERVAL_S
        self.link_probe_interval_s = LINK_PROBE_INTERVAL_S
        self.sync_cost = SYNC_COST_PRIOR  # regresses measured on predicted times
        self.first_sync_overhead_s = FIRST_SYNC_OVERHEAD_S
        self.fluctuation = FluctuationMeter()
        self.prediction_errors = PredictionErrors()
        self.compared_throughput: dict[int, Throughput] = {}  # by decision, at the last comparison
        self.bandit = Bandit()  # results of strategy trials
        self.total_trial_s = 0.0
        self.update_stats: dict[str, UpdateStats] = {}  # by member: deviation from the others
        self.losses = MemberLosses()
        self.slopes = GradientSlopes()
        # The statistical efficiency of strategies, from the losses.
        self.efficiency = EfficiencyTracker()
        self.drift = DriftMeter()
        self.noise = NoiseMeter()

    @property
    def sync_overhead_s(self) -> float:
        """The time that each synchronisation takes beyond its prediction."""
        is_guess = self.sync_cost is SYNC_COST_PRIOR
        return self.first_sync_overhead_s if is_guess else self.sync_cost.intercept

    @property
    def has_learned_sync_cost(self) -> bool:
        """Whether a synchronisation was measured. Until then, its cost is a guess."""
        return self.sync_cost.intercept_variance != SYNC_COST_PRIOR.intercept_variance

    def solo_per_s(self, name: str) -> float:
        """Return an agent's speed alone on the whole batch, or 0 if it is unknown."""
        throughput = self.solo_throughput.get(name)
        return (throughput.samples_per_s if throughput else None) or 0.0
