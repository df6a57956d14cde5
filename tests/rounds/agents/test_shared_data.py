"""An agent prefetches its leases, can stop waiting for them, and reports their cost."""

from __future__ import annotations

import queue
import threading
from contextlib import chdir
from types import SimpleNamespace

import pytest

from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.timed_messages import KeepChunks, QueuedLease
from coterie.errors import Aborted, JobError
from coterie.rounds.agents.group.recovery import Stopped
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.shared_data import data_access
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.sharing.codec import decode
from coterie.tasks.sharing.loading import loading_with
from coterie.tasks.sharing.source import SampleSource
from coterie.tasks.sharing.storage import ENTRY_BYTES
from tests.support.coordinator_harness import CoordinatorHarness
from tests.support.fetch_channel import FetchChannel
from tests.support.shared_data import build, moved
from tests.support.shared_datasets import job_of, task_of


@pytest.fixture
def agent(tmp_path):
    job, source = job_of(tmp_path, task_of("tensors")), SampleSource()
    with chdir(tmp_path), loading_with(source.load):
        load_task_data(job)
    agent = SimpleNamespace(inbox=Inbox(), is_connected=True, computing_since_s=None)
    agent.requests, agent.gate = queue.Queue(), threading.Lock()

    def respond(name, body):
        agent.requests.put(list(decode(body).get("indices", ())))
        with agent.gate:
            return source.respond(body)

    def execute(effect):
        return 0.0 if isinstance(effect, effects.Now) else effect.message

    with FetchChannel() as channel:
        channel.broker.provide("samples", respond)
        access = data_access(
            {"share_data": True}, "pi", agent, lambda: channel.client("pi"), execute
        )
        with access as agent.execute:
            agent.learner = build(moved(job, tmp_path / "pi"))
            agent.execute(effects.PrefetchLeases(agent.learner))
            agent.requests = queue.Queue()
            yield agent


def test_the_whole_lease_is_prefetched_and_nothing_else(agent):
    order = agent.learner.sample_order
    fields = {"term": 1, "first_round": 1, "data_epoch": 0, "every": 1, "strategy": ""}
    agent.learner.task.train.cache.storage.limits.memory_bytes = 1
    agent.inbox.put(messages.Block(spans=((24, 48),), shares={"a": 4, "pi": 4}, **fields))
    leased = order.indices(0, [(28, 32), (36, 40), (44, 48)])
    assert agent.requests.get(timeout=60) == leased
    agent.execute(effects.AwaitSamples(leased))
    assert agent.requests.empty()


def test_kept_chunks_are_fetched_after_the_lease_and_reported_once_they_have_arrived(agent):
    order, sent = agent.learner.sample_order, queue.Queue()
    agent.send = sent.put
    profile = messages.StepProfile(timings=(), fixed_bytes=0, bytes_per_sample=0)
    fields = {"term": 1, "first_round": 1, "data_epoch": 1, "every": 1, "strategy": ""}
    fields |= {"anchor_epoch": 0, "chunks": {"pi": (9, 5, 7)}}
    agent.inbox.put(messages.Block(spans=((0, 4),), shares={"a": 2, "pi": 2}, **fields))
    leased = order.indices(1, [(2, 4)], anchor_epoch=0)
    assert agent.requests.get(timeout=60) == leased + order.indices(0, [(9, 10), (5, 6), (7, 8)])
    while sent.get(timeout=60).chunks != (5, 7, 9):
        continue
    assert agent.execute(effects.SendMessage(profile)).keeps_samples
    agent.learner.task.train.store.varies = True
    assert not agent.execute(effects.SendMessage(profile)).keeps_samples


@pytest.mark.parametrize(("bounds", "num"), [({}, 200), ({"a": (40, 200), "pi": (0, 8, 40)}, 40)])
def test_the_own_part_of_the_test_set_is_prefetched(agent, bounds, num):
    agent.inbox.put(messages.Evaluate(group_version=1, bounds=bounds))
    assert agent.requests.get(timeout=60) == list(range(num))


def test_the_wait_for_samples_counts_as_a_wait_for_input(agent):
    before_s, inputs = agent.execute(effects.Now()), agent.learner.inputs
    inputs.waited_s = 0.0
    agent.execute(effects.AwaitSamples([50]))
    assert inputs.waited_s == before_s - agent.execute(effects.Now()) > 0


def test_without_a_disk_the_prefetched_samples_take_half_of_the_memory(agent):
    data, order = agent.learner.task.train, agent.learner.sample_order
    data.store.is_reused = False
    (storage := data.cache.storage).close()
    buffer_bytes = 16 * (data.store.sample_bytes + ENTRY_BYTES)
    storage.limits.memory_bytes = storage.memory_bytes + buffer_bytes
    fields = {"term": 1, "first_round": 1, "data_epoch": 0, "every": 1, "strategy": ""}
    agent.inbox.put(messages.Block(spans=((24, 48),), shares={"a": 4, "pi": 4}, **fields))
    first, second, third = (order.indices(0, [(n, n + 4)]) for n in (28, 36, 44))
    assert agent.requests.get(timeout=60) == first + second
    agent.learner.step(first)
    assert agent.requests.get(timeout=60) == third
    agent.learner.step(second)
    agent.learner.step(third)
    assert agent.requests.empty()


def queued_lease(number, span):
    fields = {"queue": "1.1", "data_epoch": 0, "batch": 4, "first_step": 0, "last_step": 0}
    return QueuedLease(number=number, spans=(span,), **fields)


def test_each_queued_lease_is_prefetched(agent):
    for number, span in enumerate([(36, 48), (32, 36)]):
        agent.inbox.put(queued_lease(number, span))
        assert agent.requests.get(timeout=60) == agent.learner.sample_order.indices(0, [span])


def test_kept_chunks_are_fetched_after_the_queued_leases(agent):
    order, sent = agent.learner.sample_order, queue.Queue()
    agent.send = sent.put
    with agent.gate:  # The second lease is still missing when the chunks are named.
        agent.inbox.put(queued_lease(0, (36, 48)))
        agent.requests.get(timeout=60)
        agent.inbox.put(queued_lease(1, (32, 36)))
        agent.inbox.put(KeepChunks(anchor_epoch=0, chunks=(9, 5)))
    while sent.get(timeout=60).chunks[:2] != (5, 9):
        continue
    requested = [index for request in agent.requests.queue for index in request]
    assert requested == order.indices(0, [(32, 36), (9, 10), (5, 6)])


def test_waits_end_on_urgent_messages(agent):
    with agent.gate:
        agent.inbox.put(messages.WhoAreYou())
        with pytest.raises(Aborted):
            agent.execute(effects.AwaitSamples([50]))
        agent.inbox.put(messages.Stop(reason="interrupted", at_once=True))
        with pytest.raises(Stopped):
            agent.learner.step([50])


def test_a_report_separates_the_wait_for_the_link_and_the_warning_names_it(agent):
    inputs = agent.learner.inputs
    agent.execute(effects.AwaitSamples([50]))
    report = messages.RoundReport.model_construct(input_s=inputs.take_waited_s() + 3)
    first, second = (agent.execute(effects.SendMessage(report)) for _ in range(2))
    assert first.transfer_s > 0 == second.transfer_s
    assert first.input_s + first.transfer_s == pytest.approx(report.input_s)
    agent.learner.step([50, 51])
    inputs.waited_s = 1e6
    assert "faster link" in inputs.warning("pi")


def test_a_cold_cache_is_reported_as_the_cost_of_data_and_not_as_a_slow_step(agent):
    send = effects.SendMessage(messages.StepProfile(timings=(), fixed_bytes=0, bytes_per_sample=0))
    assert agent.execute(send).data_s > 0
    before_s = agent.execute(effects.Now())
    agent.learner.step(range(200))
    assert agent.execute(effects.Now()) < before_s  # The underlying clock is constant.
    assert agent.execute(send).data_s == 0


def test_nothing_is_sent_without_the_owners_permission(tmp_path):
    job = job_of(tmp_path, task_of("tensors"))
    assert not RunOffer.of(job).shares_samples
    access = data_access({}, "pi", None, pytest.fail, None)
    with access, pytest.raises(JobError, match=r"x.npy.*--share-data"):
        build(moved(job, tmp_path / "pi"))


@pytest.mark.parametrize(("data_s", "share", "text"), [(5e-4, 16, "overlaps"), (3e-3, 8, "limits")])
def test_the_planner_counts_and_explains_the_cost(data_s, share, text):
    class Harness(CoordinatorHarness):
        def send(self, name, message):
            if name == "b" and hasattr(message, "data_s"):
                message = message.model_copy(update={"data_s": data_s})
            super().send(name, message)

    decision = Harness(2).connect().run_to_end().events_of("decision")[-1]
    assert decision["chosen"]["shares"]["b"] == share
    assert any("b receives its data" in each and text in each for each in decision["reasons"])
