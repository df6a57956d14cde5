"""Agents that cannot connect to one another use a parameter server, and no sample is lost."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control.messages import SERVER
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.world import World
from tests.engines.conftest import finished_epochs

pytestmark = pytest.mark.slow

Play = Callable[..., Any]
Pairs = tuple[tuple[str, str], ...]

PAIRS = st.lists(st.sampled_from(list(combinations("abc", 2))), min_size=1, unique=True).map(tuple)
MOMENTS = st.floats(1.0, 5.0)
KINDS = st.sampled_from(["kill", "kill", "stop", "cut"])
MISHAPS = st.builds(Fault, st.just("b"), MOMENTS, st.sampled_from([0.05, 1.0, 2.0]), KINDS)
OF_THE_SERVER = st.builds(Fault, st.just(SERVER), MOMENTS, st.just(0.5))
OF_THE_COORDINATOR = st.builds(Fault, st.just(""), MOMENTS, st.just(0.5), st.just("coordinator"))


def cut_off(pairs: Pairs, latency_s: float = 1e-5) -> Callable[..., Simulation]:
    """Machines of which these pairs cannot connect to each other."""

    def engine(job: Any, setup: Any, world: World, faults: Any) -> Simulation:
        links = tuple(replace(link, latency_s=latency_s) for link in world.links)
        return Simulation(job, setup, replace(world, links=links, cut_off=pairs), faults)

    return engine


def test_by_a_server_they_learn_the_same_as_peer_to_peer(played: Play) -> None:
    run = played("auto", num_epochs=20.0, engine=cut_off((("a", "b"),)))
    assert run.of("error") == run.of("offence") == []
    assert finished_epochs(run.audit) == tuple(range(20))
    assert [term["by_star"] for term in run.of("term")] == [True]
    assert "Reduce(transport='server'" in run.outcome.summary["strategy"]
    assert all(torch.equal(run.agreed[0], other_N) for other_N in run.agreed[1:])


def test_a_change_of_strategy_waits_until_the_server_has_closed_its_rounds(
    played: Play,
) -> None:
    """The server knows one strategy; a link that becomes 1000 times slower needs another one."""
    narrow = Fault("a", 4.0, None, "narrow", 1e5)
    run = played("auto", [narrow], num_epochs=50.0, engine=cut_off((("a", "b"),)))
    sentences = {block["strategy"] for block in run.of("block")}
    assert len(sentences) > 1
    assert run.of("error") == run.of("offence") == []
    assert finished_epochs(run.audit) == tuple(range(50))


@settings(max_examples=5)
@given(PAIRS, st.lists(MISHAPS | OF_THE_SERVER | OF_THE_COORDINATOR, max_size=3), st.booleans())
def test_no_sample_is_lost_or_repeated_whoever_dies_or_is_stopped(
    played: Play, pairs: Pairs, faults: list[Fault], is_far: bool
) -> None:
    engine = cut_off(pairs, latency_s=0.02 if is_far else 1e-5)
    run = played("auto", sorted(faults, key=lambda fault: fault.at_s), engine=engine)
    assert run.run.is_done, "it hangs"
    assert run.run.failure == ""
    assert finished_epochs(run.audit) == (0, 1, 2, 3)


@pytest.mark.parametrize("pairs", [(), (("a", "c"),)])
def test_a_member_that_is_cut_off_during_link_probes_takes_part_in_all_of_them(
    played: Play, pairs: Pairs
) -> None:
    """The leader decides how many probes follow; the other one is cut off for 2 s."""
    faults = [Fault("b", 1.8556, 2.0, "cut")]
    run = played("auto", faults, engine=cut_off(pairs, latency_s=0.02))
    assert run.run.is_done, "it hangs"
    assert finished_epochs(run.audit) == (0, 1, 2, 3)
