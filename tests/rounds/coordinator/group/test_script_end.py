"""Which scripts continue after training, and which data they may train on."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from tests.support.coordinator_harness import SCRIPT_JOB


def run_with_idle_b(harness, host, own_agents=None):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs, h.sample_s["b"], h.run.own_agents = 2, 100.0, own_agents
    for name, endpoint in (("a", "a:1"), ("b", f"{host}:2")):
        h.send_hello(name, endpoint)
        h.send(name, h.task_ready())
    h.run_to_end()
    assert h.memberships[-1] == ("a",)
    assert [stop.at_once for stop in h.messages_of(messages.Stop, "a")] == [False]
    return h


def test_an_idle_script_ends_at_once_beside_an_agent_that_has_trained(harness):
    h = run_with_idle_b(harness, "a")
    assert [stop.at_once for stop in h.messages_of(messages.Stop, "b")] == [True]
    assert not h.messages_of(messages.StateChunk, "b")


@pytest.mark.parametrize(("host", "own_agents"), [("b", None), ("a", ("a",))])
def test_an_idle_script_that_writes_its_own_results_gets_the_final_weights(
    harness, host, own_agents
):
    h = run_with_idle_b(harness, host, own_agents)
    *_, first, second, stop = (message for name, message in h.sent if name == "b")
    assert {first.file, second.file} == h.checkpoints[-1].files.keys()
    assert (type(stop), stop.at_once) == (messages.Stop, False)


def test_no_script_continues_when_the_run_is_stopped_before_training(harness):
    h = harness(2, **SCRIPT_JOB).connect()
    h.stop()
    h.run_to_end()
    assert [stop.at_once for stop in h.messages_of(messages.Stop)] == [True, True]


def connect_with(h, name, selection):
    h.send_hello(name)
    h.send(name, h.task_ready().model_copy(update={"data": DataFingerprint(selection=selection)}))


def test_agents_with_different_data_end_the_run_before_it_trains(harness):
    h = harness(2, **SCRIPT_JOB)
    connect_with(h, "a", 1)
    connect_with(h, "b", 2)
    assert h.run.failure.startswith("The training data on b differs from that of the other agents")
    assert not h.messages_of(messages.Block)


@pytest.mark.parametrize(("selection", "is_refused"), [(1, False), (2, True)])
def test_a_resume_on_other_data_is_refused(harness, selection, is_refused):
    h = harness(1, **SCRIPT_JOB)
    h.num_script_epochs = 1
    connect_with(h, "a", 1)
    h.run_to_end()
    resumed = harness(1, ResumeState({}, h.checkpoints[-1].meta), **SCRIPT_JOB)
    connect_with(resumed, "a", selection)
    assert ("data differs" in resumed.run.failure) == is_refused
