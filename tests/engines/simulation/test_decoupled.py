"""Decoupled DiLoCo in virtual time: nobody waits, and each push counts once, whatever fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from typing import Any
from unittest.mock import patch

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control.messages import SERVER
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.group import fragment_client
from coterie.rounds.agents.group.fragment_merger import HeldFragment
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.world import World
from tests.engines.conftest import Played, job, setup, world
from tests.support.simulated_faults import Losing, deaths, ends, faults, sound

Play = Callable[..., Any]

RECIPE, PLAIN = "decoupled-diloco(4, 2)", "chain(Every(2, fragments=2), Merge(), Outer(1.0))"
STRATEGIES = [RECIPE, PLAIN, "decoupled-diloco(4, 4, 2)", "decoupled-diloco(2, 1, 3)"]
UNDER_WAY_S = 2.3


@contextmanager
def merged_rounds() -> Iterator[list[int]]:
    """Afterwards, the rounds whose pushes are in the newest server's parameters."""
    history: dict[int, list[tuple[int, int]]] = {}  # by fragment: version and round
    indices: dict[HeldFragment, int] = {}
    create, note, rounds = HeldFragment.__init__, HeldFragment.note_verdict, []

    def creating(part: HeldFragment, strategy: Any, layout: Any, offer: Any) -> None:
        create(part, strategy, layout, offer)
        key = indices[part] = len(indices) % strategy.num_fragments
        history[key] = [each for each in history.get(key, []) if each[0] <= part.version]

    def noting(part: HeldFragment, name: str, number: int, is_counted: bool) -> None:
        note(part, name, number, is_counted)
        history[indices[part]] += [(part.version, number)] * is_counted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HeldFragment, "__init__", creating)
        patch.setattr(HeldFragment, "note_verdict", noting)
        yield rounds
    rounds += sorted(number for each in history.values() for _, number in each)


def committed_rounds(run: Played) -> list[int]:
    return sorted(event["last_round"] for event in run.of("committed") if event["leases"])


def on(where: World, strategy: str, num_epochs: float, *more: Any, **given: Any) -> Played:
    made = setup()
    return Played(Simulation(job(strategy, num_epochs, **given), made, where, *more), made)


def far_apart(latency_s: float) -> World:
    return replace(world(latency_s=latency_s), use_all=True)


@pytest.mark.slow
@settings(max_examples=10)
@given(st.sampled_from(STRATEGIES), faults, faults, deaths, ends)
def test_each_push_counts_once_whatever_fails(
    schedule: Play, strategy: str, of_b: list[Any], of_c: list[Any], coordinator: Any, server: Any
) -> None:
    injected = [] if coordinator is None else [Fault("", *coordinator, "coordinator")]
    injected += [] if server is None else [Fault(SERVER, *server)]
    for member, waits in (("b", of_b), ("c", of_c)):
        now_s = 1.3
        for wait_s, back_after_s, kind in waits:
            injected.append(Fault(member, now_s + wait_s, back_after_s, kind))
            now_s += wait_s + back_after_s
    with merged_rounds() as merged:
        run = schedule(strategy, injected, 6.0)
    sound(run, strategy, 6)
    if server is None:
        assert merged == committed_rounds(run)
    else:  # a push is lost where its member died too, before any other had the result
        assert len(set(merged)) == len(merged)
        assert set(merged) <= set(committed_rounds(run))


@pytest.mark.slow
@pytest.mark.parametrize("at_ms", [2302, 2360])
def test_no_push_is_lost_with_the_server(played: Play, at_ms: int) -> None:
    with merged_rounds() as merged:
        run = played(RECIPE, [Fault(SERVER, at_ms / 1e3, 0.5)], num_epochs=4.0)
    sound(run, RECIPE, 4)
    assert [event["state"] for event in run.of("server")] == ["joined", "lost", "joined"]
    assert merged == committed_rounds(run)


def test_a_lost_push_or_answer_is_sent_again(played: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragment_client, "ANSWER_TIMEOUT_S", 1.0)
    with merged_rounds() as merged:
        run = played(RECIPE, engine=Losing, num_epochs=6.0)
    sound(run, RECIPE, 6)
    assert merged == committed_rounds(run)


def waiting_s(run: Played) -> float:
    return sum(event["exchange_s"] for event in run.of("work") if event["member"] != "b")


def test_a_pause_of_one_member_stops_no_other(played: Play) -> None:
    pause = [Fault("b", UNDER_WAY_S, 1.0, "stop")]
    assert waiting_s(played("diloco(4)", pause, num_epochs=5.0)) > 1.0
    assert waiting_s(played(RECIPE, pause, num_epochs=5.0)) == 0.0


@pytest.mark.slow
def test_others_train_while_a_paused_member_is_to_evaluate(played: Play) -> None:
    run = played(RECIPE, [Fault("a", UNDER_WAY_S, 1.4, "stop")], num_epochs=12.0)
    late_in_pause = [e for e in run.of("block") if 1.1 < e["time_s"] - UNDER_WAY_S < 1.4]
    assert {name for event in late_in_pause for name in event["shares"]} == {"b", "c"}


@pytest.mark.slow
@pytest.mark.parametrize(("silent_s", "num_suspected"), [(2.5, 0), (6.0, 1)])
def test_a_member_that_is_cut_off_keeps_its_work_for_one_cycle(
    silent_s: float, num_suspected: int
) -> None:
    devices = tuple(replace(device, overhead_s=0.4) for device in world().devices)
    where, cut = replace(world(), devices=devices), [Fault("b", 12.0, silent_s, "cut")]
    rarely = {"score_every": 100, "checkpoint_every_s": 100}  # a checkpoint waits for all
    run = on(where, "decoupled-diloco(8)", 9.0, cut, agents={"use_all": True}, **rarely)
    sound(run, RECIPE, 9)
    assert run.outcome.summary["suspected"] == num_suspected


def test_members_train_while_their_pushes_travel() -> None:
    assert waiting_s(on(far_apart(0.02), "asynchronous(2)", 3.0)) > 0.5
    assert waiting_s(on(far_apart(0.02), RECIPE, 3.0)) == 0.0


def test_a_member_alone_with_the_plain_average_loses_and_repeats_no_step(played: Play) -> None:
    """The steps that it takes between a push and the answer are kept."""
    decoupled, plain = (played(each, names="a") for each in (PLAIN, "all-reduce"))
    vectors = (run.outcome.workers["a"].learner.vector() for run in (decoupled, plain))
    torch.testing.assert_close(*vectors, rtol=0, atol=1e-5)


def test_all_members_save_the_parameters_of_the_server(first: Played) -> None:
    first_N, *others = first.agreed
    assert len(others) == 2
    assert all(torch.equal(first_N, other_N) for other_N in others)


@pytest.fixture(scope="module")
def first(played: Play) -> Any:
    """Run with several checkpoints."""
    return played(RECIPE, num_epochs=8.0, checkpoint_every_s=0.7)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [RECIPE, "all-reduce"])
def test_a_run_resumes_from_a_checkpoint_on_other_members(first: Played, strategy: str) -> None:
    saved = first.outcome.checkpoints[0]
    assert 0 < saved.meta["num_epochs"] < 7
    second = on(world("abd"), strategy, 8.0, (), ResumeState(saved.files, saved.meta))
    assert second.run.failure == ""
    learned = [e for e in first.of("committed") if e["last_round"] <= saved.meta["round"]]
    positions = [
        (event["data_epoch"], position)
        for event in (*learned, *second.of("committed"))
        for spans in event["leases"].values()
        for span in spans
        for position in range(*span)
    ]
    assert sorted(positions) == [(epoch, n) for epoch in range(8) for n in range(60)]
    assert second.of("epoch")[0]["loss"] < first.of("epoch")[0]["loss"]


@pytest.mark.parametrize("strategy", ["asynchronous(2)", RECIPE])
def test_rounds_take_as_long_as_predicted(strategy: str) -> None:
    outcome = on(far_apart(0.02), strategy, 4.0, score_every=100).of("outcome")[0]
    assert outcome["achieved_round_s"] == pytest.approx(outcome["predicted_round_s"], rel=0.2)


def auto_far_apart(faults: list[Fault]) -> Played:
    """Members that are far apart, with epochs of 20 steps, in a job that needs fixed rounds."""
    where = replace(far_apart(0.1), batch=3)
    with patch("coterie.rounds.coordinator.decisions.replanning.allows_timed", return_value=False):
        return on(where, "auto", 2.0, faults, batch=3, agents={"use_all": True}, trade_quality=True)


@cache
def first_decision_s() -> float:
    return float(auto_far_apart([]).of("decision")[0]["time_s"])


def test_auto_chooses_it_and_keeps_it_through_a_loss() -> None:
    run = auto_far_apart([Fault("b", first_decision_s() + 0.6, 0.5)])
    sound(run, RECIPE, 2)
    assert len(run.of("decision")) > 1
    assert all("Merge" in event["chosen"]["strategy"] for event in run.of("decision"))


@pytest.mark.parametrize("kind", ["coordinator", "kill"])
def test_a_loss_right_after_auto_has_chosen_it_is_survived(kind: Any) -> None:
    """Members have met from peer to peer, and the server is not there yet."""
    sound(auto_far_apart([Fault("a", first_decision_s() + 0.0005, 0.5, kind)]), RECIPE, 2)
