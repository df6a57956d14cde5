"""When a script's run uses timed rounds, and how far its queues reach."""

import pytest

from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.rounds.coordinator.decisions.script_steps import max_leased_steps
from coterie.rounds.coordinator.decisions.timed_support import allows_timed, suits_script
from coterie.sync.parser import parse
from tests.support.coordinator_harness import SCRIPT_JOB
from tests.support.refusals import refusal

TIMED = "chain(Timed(8), Reduce(), Outer(1.0))"
LONG = {"epoch_steps": 1000, "last_step": 3000}


def start(harness, barriers, strategy="auto"):
    h = harness(2, **SCRIPT_JOB | {"strategy": strategy})
    h.allows_timed = True
    h.num_script_epochs = 3
    h.num_train = 1000 * h.task_ready().batch
    stated = {"counts_steps": True, "barriers": barriers and ScriptBarriers(**barriers)}
    for name in h.names:
        h.send_hello(name)
        h.send(name, h.task_ready().model_copy(update=stated))
    h.run_until(lambda: h.run.has_begun or h.run.failure)
    return h


@pytest.mark.parametrize(
    ("observed", "reason"),
    [
        ({}, ""),
        ({"obstacle": "it skips batches"}, "because it skips batches."),
        ({"is_complete": False}, "the first epoch"),
        ({"is_hand_written": True}, "loss_reduction=mean"),
        ({"last_step": 100}, "at least 120 steps"),
        ({"interval_steps": (20,)}, "every 20 steps"),
    ],
)
def test_the_plan_says_why_a_script_keeps_fixed_rounds(harness, observed, reason):
    h = start(harness, LONG | observed)
    assert allows_timed(h.run) == (not reason)
    assert reason in h.run.planning.decisions[0].reasons[-1]


def test_other_scripts_refuse_timed_rounds(harness):
    assert refusal("timed/script") in start(harness, None, TIMED).run.failure


def test_queues_end_at_the_next_barrier(harness):
    h = start(harness, LONG | {"interval_steps": (3,)}, TIMED)
    assert max_leased_steps(h.run) == 0
    h.run_until(lambda: h.run.progress.queues.num_waiting)
    assert max_leased_steps(h.run) == 3
    assert h.run.progress.queues.num_waiting <= 3 * h.run.job.batch


def test_timed_rounds_are_considered_once_the_main_process_has_observed_an_epoch(harness):
    h = start(harness, {"epoch_steps": 1000, "is_complete": False})
    h.send(h.run.progress.main_agent, ScriptBarriers(epoch_steps=1000))
    assert allows_timed(h.run)


def test_nothing_is_leased_while_a_script_waits_for_a_barrier(harness):
    h = start(harness, LONG, TIMED)
    h.run_until(lambda: h.run.progress.queues.num_waiting)
    h.send(h.names[1], ScriptBarriers(**LONG, position=(1, False), is_waiting=True))
    assert max_leased_steps(h.run) == 0


def test_a_hand_written_loop_trains_one_whole_batch_in_each_step(harness):
    h = start(harness, LONG | {"is_hand_written": True}, TIMED)
    h.run_until(lambda: h.run.progress.queues.num_waiting)
    assert set(h.run.progress.queues.shares.values()) == {h.run.job.batch}
    assert h.run.planning.strategy.own_batch == h.run.job.batch


def test_auto_gives_no_agent_a_larger_batch_than_the_scripts_own(harness):
    run = start(harness, LONG).run
    for factor in (1, 2):
        strategy = parse(f"chain(Timed(4, batch={factor * run.job.batch}), Reduce(), Outer(1.0))")
        assert suits_script(run, strategy) == (factor == 1)
