"""Runs on described clusters: agents report the described speeds, and no sample is lost."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from coterie.config.cluster import Cluster, ClusterLinks, LinkSpec, MachineSpec
from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import ClusterSimulation, Simulation
from coterie.sync import recipes
from coterie.training.learner import LearnerSetup
from coterie.world import World
from tests.engines.conftest import finished_epochs

NUM_TRAIN, BATCH = 60, 30
PI = MachineSpec(name="pi", overhead_ms=40, per_sample_ms=20, fails_every_h=0.002)
PC = MachineSpec(name="pc", count=2, overhead_ms=10, per_sample_ms=8, memory_gb=1)
LINKS = ClusterLinks(default=LinkSpec(mbit_per_s=1000, latency_ms=0.01))
FEW = Cluster(machines=[PC, PI], links=LINKS, restart_s=0.5)
MANY = Cluster(  # more than are listed in pairs
    machines=[PI.model_copy(update={"count": 4}), PC.model_copy(update={"count": 26})],
    links=LINKS,
    restart_s=0.2,
)
Engine = Callable[[Job, LearnerSetup, World, Sequence[Fault]], Simulation]


def on(cluster: Cluster, failures: float = 0.0) -> Engine:
    def engine(job: Job, setup: LearnerSetup, _: World, faults: Sequence[Fault]) -> Simulation:
        where = (cluster, cluster.world(job.batch, NUM_TRAIN, num_values=15))
        simulation = ClusterSimulation(job, setup, where, faults)
        if failures:
            simulation.enable_failures(failures)
        return simulation

    return engine


@pytest.mark.parametrize("cluster", [FEW, MANY])
def test_the_first_decision_uses_the_described_speeds(played: Any, cluster: Cluster) -> None:
    logged = played("all-reduce", num_epochs=1, engine=on(cluster), batch=BATCH)
    believed = logged.run.planning.decisions[0].world
    described = cluster.world(BATCH, NUM_TRAIN, num_values=15)
    assert set(believed.links) >= set(described.links)
    for found, wanted in zip(believed.devices, described.devices, strict=True):
        assert found.name == wanted.name
        assert found.max_batch == wanted.max_batch
        assert wanted.spare_bytes in (None, found.spare_bytes)
        assert found.step_s(BATCH) == pytest.approx(wanted.step_s(BATCH))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "auto"])
def test_no_sample_is_lost_when_machines_of_a_large_cluster_die(played: Any, strategy: str) -> None:
    faults = [Fault("pc-01", 0.1, 0.2), Fault("pi-1", 0.15, 0.2), Fault("pc-02", 0.5, 0.2)]
    logged = played(strategy, faults, num_epochs=12, engine=on(MANY), batch=BATCH)
    assert finished_epochs(logged.audit) == tuple(range(12))
    assert [event["member"] for event in logged.of("fault")] == ["pc-01", "pi-1", "pc-02"]
    assert logged.outcome.summary["kills_survived"] >= 1


@pytest.mark.slow
def test_failures_follow_the_described_rates_and_the_seed(played: Any) -> None:
    first, second, other = (
        played("all-reduce", num_epochs=20, engine=on(FEW, 1.0), batch=BATCH, seed=seed)
        for seed in (1, 1, 2)
    )
    assert first.outcome.events == second.outcome.events
    times_s = [[event["time_s"] for event in logged.of("fault")] for logged in (first, other)]
    assert times_s[0] != times_s[1]
    assert {event["member"] for event in first.of("fault")} == {"pi"}  # the others once a day
    assert first.audit.is_exact
    assert other.audit.is_exact
    assert first.audit.epochs == other.audit.epochs == tuple(range(20))


def test_every_event_is_shown_at_its_time(played: Any) -> None:
    shown: list[tuple[float, Any]] = []

    def engine(job: Job, setup: LearnerSetup, _: World, faults: Sequence[Fault]) -> Simulation:
        where = (FEW, FEW.world(job.batch, NUM_TRAIN, num_values=15))
        return ClusterSimulation(
            job, setup, where, faults, lambda now_s, event: shown.append((now_s, event))
        )

    logged = played("all-reduce", num_epochs=1, engine=engine, batch=BATCH)
    assert [event for _, event in shown] == logged.outcome.events
    assert all(now_s == event["time_s"] for now_s, event in shown)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 30])
def test_machines_behind_routers_use_a_parameter_server(played: Any, count: int) -> None:
    alike = PC.model_copy(update={"count": count, "behind_nat": True, "memory_gb": None})
    logged = played(
        "auto", num_epochs=12, engine=on(FEW._with_changes(machines=[alike])), batch=2 * count
    )
    assert logged.run.failure == ""
    assert finished_epochs(logged.audit) == tuple(range(12))
    assert logged.run.membership.dial_results
    assert not any(logged.run.membership.dial_results.values())
    assert logged.of("term")[0]["by_star"]


def far_apart(latency_ms: float) -> Engine:
    links = ClusterLinks(default=LinkSpec(mbit_per_s=100, latency_ms=latency_ms))
    return on(Cluster(machines=[PC.model_copy(update={"count": 5})], links=links))


# A pipeline needs a model with several layers, which `test_groups.py` has.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in recipes.RECIPE_NAMES if name != "pipeline"])
def test_every_recipe_simulates(played: Any, name: str) -> None:
    recipe, values = recipes.RECIPES[name], {"h": 8, "islands": 2, "rank": 1}
    needed = inspect.signature(recipe).parameters.values()
    strategy = recipe(*(values.get(p.name, 0.5) for p in needed if p.default is p.empty))
    logged = played(repr(strategy), num_epochs=1, engine=far_apart(20), batch=BATCH)
    assert logged.run.failure == ""
    assert finished_epochs(logged.audit) == (0,)


def test_the_coordinator_is_as_far_away_as_the_other_machines(played: Any) -> None:
    logged = played("all-reduce", num_epochs=1, engine=far_apart(75), batch=BATCH)
    assert logged.of("agent")[0]["time_s"] >= 0.075
