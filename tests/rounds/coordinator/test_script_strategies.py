"""`auto` gives a script local steps only while it sees the steps and weights of plain Python."""

from itertools import combinations

import pytest

from coterie.cluster.transport.control.messages import BatchDivision, Scores, WeightsUsed
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.planner.exact import is_exact
from coterie.rounds.coordinator.decisions.replanning import usable_strategies
from coterie.rounds.coordinator.user_scripts import restore_division
from coterie.runs.log import events
from coterie.sync.parser import parse
from tests.support.coordinator_harness import SCRIPT_JOB

JOB = {**SCRIPT_JOB, "script": {**SCRIPT_JOB["script"], "order": "loader"}, "trade_quality": True}


def start(harness, past=(), strategy="auto", num_train=3_200, bytes_per_s=100.0, **stated):
    """Start a script on links that are too slow for anything but local steps."""
    h = harness(**JOB | {"strategy": strategy}, agents={"local": 3, "use_all": True})
    h.default_sample_s, h.num_train, h.num_script_epochs = 0.005, num_train, 100
    h.bytes_per_s = dict.fromkeys(map(frozenset, combinations(h.names, 2)), bytes_per_s)
    restore_division(h.run, past)
    for name in h.names:
        h.send_hello(name)
        h.send(name, h.task_ready().model_copy(update=stated))
    h.run_until(lambda: h.events_of("block"))
    return h


def has_local_steps(h):
    return parse(h.events_of("block")[-1]["strategy"]).has_local_steps


def run_blocks(h, num):
    num += len(h.events_of("block"))
    h.run_until(lambda: len(h.events_of("block")) >= num)


def test_a_loop_without_timed_rounds_gets_no_local_steps_by_default(harness, monkeypatch):
    monkeypatch.setitem(JOB, "trade_quality", False)
    h = start(harness)
    assert not any(each.has_local_steps for each in usable_strategies(h.run))


def test_all_loops_take_the_same_steps_and_agree_after_each_round(harness, monkeypatch):
    monkeypatch.setattr("coterie.planner.candidates.UNEQUAL_SPEED_RATIO", 0.0)
    monkeypatch.setattr("coterie.planner.candidates.MIN_GOSSIP_MEMBERS", 2)
    strategies = usable_strategies(start(harness).run)
    assert any(each.has_local_steps for each in strategies)
    for each in strategies:
        assert each.exchange.has_consensus
        assert not any([each.has_dynamic_steps, each.exchange.asynchronous, each.overlap])
        assert each.num_fragments == 1


def test_the_first_rounds_have_one_step_and_only_the_plan_speaks_of_an_approximation(harness):
    h = start(harness)
    run_blocks(h, 3)
    first, *_, last = h.events_of("block")
    assert first["every"] == 1 < last["every"]
    assert "only approximates" in str(h.events_of("decision")[0]["reasons"])
    assert not any(map(h.events_of, ("approximate", "note", "warning")))


def test_a_script_stays_exact_if_approximating_would_save_only_seconds(harness):
    h = start(harness, num_train=256, bytes_per_s=400.0)
    assert is_exact(parse(h.events_of("block")[0]["strategy"]))
    assert "and saves 5 s" in h.run.planning.decisions[0].reasons[-1]


def test_a_script_with_several_optimizers_takes_common_steps(harness):
    h = start(harness, local_obstacle="it is a GAN")
    assert not has_local_steps(h)
    assert "Local steps are not used, because it is a GAN." in h.run.planning.decisions[0].reasons


def test_a_use_of_the_common_weights_ends_local_steps_without_a_restart(harness):
    h = start(harness)
    h.send("b", WeightsUsed(needs_restart=False))
    run_blocks(h, 2)
    assert not has_local_steps(h)
    assert not h.run.is_model_lost


def test_a_use_of_an_agents_own_weights_restarts_the_scripts_without_local_steps(harness):
    first = start(harness)
    first.send("a", WeightsUsed(needs_restart=True))
    assert first.run.is_model_lost
    assert first.run.is_restart_planned
    assert not has_local_steps(start(harness, first.events_of("agreed")))


def test_a_named_strategy_restarts_once_to_synchronise_after_the_last_step(harness):
    ended = WeightsUsed(needs_restart=True, last_step=3)
    first = start(harness, strategy="local-sgd(8)")
    first.send("a", ended)
    assert first.run.is_restart_planned
    second = start(harness, first.events_of("agreed"), strategy="local-sgd(8)")
    assert second.events_of("block")[0]["every"] == 3
    second.send("a", ended)
    assert "--strategy auto" in second.run.failure
    assert not second.run.is_model_lost


def test_rounds_end_where_a_trainer_evaluates_or_saves(harness):
    barriers = ScriptBarriers(epoch_steps=1000, interval_steps=(5,), obstacle="it is a test")
    h = start(harness, counts_steps=True, barriers=barriers)
    ends = set()
    while h.run.progress.ledger.num_issued_steps < 15:
        run_blocks(h, 1)
        ends.add(h.run.progress.ledger.num_issued_steps)
    assert has_local_steps(h)
    assert ends >= {5, 10, 15}


@pytest.mark.parametrize("has_local", [False, True])
def test_the_samples_of_a_lost_agent_never_form_extra_steps(harness, has_local):
    h = start(harness, local_obstacle="" if has_local else "it is a test")
    run_blocks(h, 2)
    h.kill("b")
    h.run_until(lambda: h.run.is_model_lost or len(h.run.membership.group_acks) == 2)
    h.run_until(lambda: h.run.is_model_lost or len(h.run.planning.plan.shares) == 2)
    assert h.run.is_model_lost == has_local


def test_batches_that_must_stay_whole_rule_out_local_steps(harness):
    h = start(harness, division=BatchDivision(cuts="untested", num_parts=1, needs_main=True))
    run_blocks(h, 4)
    assert has_local_steps(h)
    for block in h.events_of("block"):
        assert (block["every"], sum(map(bool, block["shares"].values()))) == (1, 1)
    h.send("a", BatchDivision(cuts="never", num_parts=1))
    run_blocks(h, 2)
    assert not has_local_steps(h)


@pytest.mark.parametrize(("num_bytes", "is_advised"), [(0, False), (10_000, True)])
def test_a_plan_names_the_declaration_if_gathering_outputs_is_slow(harness, num_bytes, is_advised):
    division = BatchDivision(
        cuts="exact", num_parts=1, divides_calls=True, num_exchanges=3, exchanged_bytes=num_bytes
    )
    h = start(harness, division=division)
    assert str(h.events_of(events.ScriptMode(text="").kind)).count("loss_reduction") == is_advised


def test_the_scripts_restart_if_their_best_weights_were_lost_on_the_way(harness):
    h = start(harness, local_obstacle="it is a test")
    run_blocks(h, 2)
    h.send("a", Scores(round=1, metrics={"accuracy": 0.9}, seconds=0.0, has_best_weights=True))
    h.kill("a")
    h.run_until(lambda: h.run.is_model_lost or len(h.run.planning.plan.shares) == 2)
    assert "best weights" in h.run.failure
