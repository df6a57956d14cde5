"""A split run on joined machines, which send to each other, arrive late and fail."""

import asyncio
from dataclasses import replace
from itertools import combinations

import pytest

from coterie.cluster import back_off
from coterie.cluster.workers.connected import Workers
from coterie.launch.start.choose_trainer import launch
from tests.split.network import Network
from tests.split.threads import use_threads
from tests.support.own_model_runs import POINTS, TAGGER, assert_same, events_of, job_of, train

SPLIT = {**TAGGER, "blocks": "encoder.layers", "stages": 3}
UNTIL = {"steps": 4}
FULL_DISK = b'["Only 0 MB are free."]'


@pytest.fixture(scope="module")
def on_one_device(tmp_path_factory):
    return train(tmp_path_factory.mktemp("whole"), TAGGER, until=UNTIL)


@pytest.fixture
def joined(monkeypatch):
    monkeypatch.setattr(back_off, "FIRST_WAIT_S", 600.0)
    monkeypatch.setattr("gc.collect", lambda: None)  # slow beside thousands of tests
    threads = use_threads(monkeypatch)
    threads.network = Network()
    return threads


def test_stages_train_alike_when_their_direct_links_break(joined, on_one_device, tmp_path):
    network, num_sent = joined.network, iter(range(10**6))

    def break_links(pair):
        if next(num_sent) == 8:
            assert not network.relayed_bytes
            network.blocked.update(map(frozenset, combinations(network.receivers, 2)))

    network.on_send = break_links
    result = train(tmp_path, SPLIT, until=UNTIL)
    assert len(network.relayed_bytes) == 3
    assert result.summary["kills_survived"] == 0
    assert_same(result, on_one_device)
    *_, last = decisions = events_of(result, "decision")
    assert any("send to each other directly" in " ".join(each["reasons"]) for each in decisions)
    assert last["cause"].endswith("lost their direct link")
    assert "the coordinator relays" in " ".join(last["reasons"])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [("load", 2), ("forward", 3), ("read", 1)])
def test_a_machine_that_fails_is_set_aside_and_told(joined, on_one_device, tmp_path, capsys, fault):
    joined.faults[fault] = lambda name: [FULL_DISK]
    result = train(tmp_path, SPLIT, until=UNTIL)
    assert_same(result, on_one_device)
    assert result.summary["strategy"] == "a pipeline of 2 stages"
    told = "Only 0 MB are free. It is set aside, and tried again in 600 s."
    assert told in capsys.readouterr().err
    assert told in [each.get("reason") for each in events_of(result, "agent")]


def test_a_run_waits_for_its_only_machine_and_tries_it_again(joined, tmp_path, monkeypatch):
    monkeypatch.setattr(back_off, "FIRST_WAIT_S", 0.01)
    monkeypatch.setattr(Workers, "_try_again", retry_when_awaited(awaited := []))
    joined.faults = {("load", n): lambda name: [FULL_DISK] for n in (1, 2)}
    job = job_of({**POINTS, "blocks": ".", "stages": 1}, until={"steps": 1})
    result = launch(job, tmp_path, None, lambda e: e["kind"] == "waiting" and awaited.append(e))
    assert result.exit_code == 0
    assert "agent-0 is set aside: Only 0 MB are free." in awaited[0]["text"]
    reasons = [each["reason"] for each in events_of(result, "agent") if each["state"] == "lost"]
    assert [reason.rpartition(" in ")[2] for reason in reasons] == ["0.01 s.", "0.02 s."]


def retry_when_awaited(awaited, try_again=Workers._try_again):
    async def retry(*arguments):
        while not awaited:
            await asyncio.sleep(0.001)
        await try_again(*arguments)

    return retry


def test_an_error_that_every_machine_has_ends_the_run(joined, tmp_path):
    joined.faults = {("loss", n): lambda name: [b'["IndexError"]'] for n in range(1, 99)}
    result = launch(job_of(SPLIT), tmp_path, None, lambda event: None)
    assert result.exit_code != 0
    assert "IndexError" in result.summary["error"]


@pytest.mark.parametrize("command", ["agent.measure", "load"])
def test_a_newcomer_that_never_gets_ready_stalls_nobody(tmp_path, monkeypatch, command):
    threads = use_threads(monkeypatch, is_patient=False)
    threads.network, threads.stuck = Network(), {("late", command)}
    threads.faults["step", 1] = lambda name: threads.add("late", command != "load", flops_per_s=1e9)
    result = train(tmp_path, {**POINTS, "blocks": ".", "stages": 1}, until=UNTIL)
    assert [each["cause"] for each in events_of(result, "decision")] == ["first plan"]


def test_a_newcomer_builds_its_shard_before_the_others_pause(joined, tmp_path):
    joined.faults["step", 1] = lambda name: joined.add("late", flops_per_s=1e9)
    joined.machine = replace(joined.machine, flops_per_s=1e3)
    train(tmp_path, {**POINTS, "blocks": ".", "stages": 1}, until={"steps": 3})
    assert joined.calls.index(("late", "load")) < joined.calls.index(("agent-0", "read"))
