"""Under local steps, a sample travels about once, and is still trained once in each epoch."""

from __future__ import annotations

import functools
from collections import Counter

import pytest

from coterie.engines.simulation.faults import Fault
from coterie.leases import epoch_order
from coterie.runs.epoch_record import EpochRecord
from coterie.runs.log.audit import audit
from coterie.training.sample_order import SampleOrder
from tests.support.received_samples import NUM_CLASSES, paced_world, receiving_run
from tests.support.resume_state import resume_state
from tests.support.simulated_jobs import job

NUM_TRAIN, BATCH, NUM_EPOCHS = 1_000, 64, 4
FIXED, TIMED = "local-sgd(4)", "chain(Timed(4), Reduce(), Outer(1.0))"
LINK_PER_S = 700  # samples, which is two thirds of what one machine trains


def run_job(strategy, faults=(), link_per_s=LINK_PER_S, num_epochs=NUM_EPOCHS, **fields):
    # On the usual link, the tallies alone take longer than the short rounds that `auto` allows.
    world = paced_world("abcd", BATCH, NUM_TRAIN, 1e5 if strategy == "auto" else 1e4)
    fields = {"strategy": strategy, "until": {"epochs": num_epochs}, **fields}
    run = receiving_run(world, link_per_s, faults, **fields)
    assert run.coordinator.run.is_done
    assert not run.coordinator.run.failure
    return run


@functools.cache
def ten_epochs(strategy):
    return run_job(strategy, num_epochs=10, noise=0.15)


def of_kind(run, kind):
    return [event for event in run.outcome.events if event["kind"] == kind]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FIXED, TIMED, "auto", "dylu(4)"])
def test_ten_epochs_on_four_machines_send_about_one_copy(strategy):
    run = ten_epochs(strategy)
    assert 0.7 < run.num_copies < 1.1
    assert run.counts() == dict.fromkeys(range(NUM_TRAIN), 10)
    assert audit(run.outcome.events).is_exact


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FIXED, TIMED])
def test_each_machine_trains_on_all_classes_of_a_sorted_dataset(strategy):
    for batches in ten_epochs(strategy).trained.values():
        late = [index for batch in batches[-48:] for index in batch]
        classes = Counter(index * NUM_CLASSES // NUM_TRAIN for index in late)
        assert min(classes[each] for each in range(NUM_CLASSES)) > 0.6 * len(late) / NUM_CLASSES
        assert len({frozenset(batch) for batch in batches}) > 0.95 * len(batches)


@pytest.mark.slow
def test_a_share_grows_as_the_samples_arrive():
    shares = [block["shares"]["b"] for block in of_kind(ten_epochs(FIXED), "block")]
    assert shares[0] < 12
    assert min(shares[len(shares) // 3 :]) > 12


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FIXED, TIMED])
def test_a_very_slow_link_does_not_slow_the_machine_that_has_the_data(strategy):
    run = run_job(strategy, link_per_s=30, agents={"use_all": True})
    alone = receiving_run(paced_world("a", BATCH, NUM_TRAIN), 30, until={"epochs": NUM_EPOCHS})
    assert run.outcome.seconds < 1.25 * alone.outcome.seconds  # in virtual time
    assert run.counts() == dict.fromkeys(range(NUM_TRAIN), NUM_EPOCHS)


def test_receivers_keep_training_while_their_samples_arrive_at_a_third_of_their_pace():
    world = paced_world("abcd", 32, NUM_TRAIN)
    strategy = "chain(Timed(4, batch=32), Reduce(), Outer(1.0))"
    fields = {"strategy": strategy, "until": {"epochs": 6}, "agents": {"use_all": True}}
    run = receiving_run(world, 600, **fields)
    num_trained = {name: sum(map(len, batches)) for name, batches in run.trained.items()}
    assert min(num_trained.values()) > 0.9 * num_trained["a"], num_trained
    assert run.counts() == dict.fromkeys(range(NUM_TRAIN), 6)


def test_exact_training_keeps_its_order():
    run = run_job("all-reduce", num_epochs=2, agents={"use_all": True})
    steps = zip(*map(run.trained.get, "abcd"), strict=True)
    trained = [index for step in steps for batch in step for index in batch]
    assert trained == [i for epoch in (0, 1) for i in epoch_order(NUM_TRAIN, 0, epoch)]


@pytest.mark.slow
def test_asynchronous_agents_train_mostly_on_samples_that_they_keep():
    run = ten_epochs("asynchronous(2)")
    assert run.num_copies < 1.8  # Random leases would send 2.8.
    assert audit(run.outcome.events).is_exact
    assert min(run.counts()[index] for index in range(NUM_TRAIN)) == 10


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [FIXED, TIMED])
@pytest.mark.parametrize(
    ("name", "kind", "recover_after_s"),
    [("b", "kill", None), ("a", "kill", None), ("c", "kill", 0.2), ("", "coordinator", 0.1)],
)
def test_failures_lose_no_sample(strategy, name, kind, recover_after_s):
    at_s = 0.7 * run_job(strategy).outcome.seconds
    run = run_job(strategy, [Fault(name, at_s, recover_after_s, kind)])
    assert audit(run.outcome.events).is_exact
    counts = run.counts()
    assert min(counts[index] for index in range(NUM_TRAIN)) >= NUM_EPOCHS  # Some are repeated.
    assert kind != "coordinator" or run.num_copies < 1.0


@functools.cache
def interrupted():
    """Return a checkpoint in the middle of the second epoch, and the samples that remain."""
    first = run_job(FIXED, until={"steps": 24})
    saved = first.outcome.checkpoints[-1]
    remaining = Counter(index for index, count in first.counts().items() if count == 1)
    assert 0 < len(remaining) < NUM_TRAIN
    return saved, remaining


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [TIMED, "all-reduce"])
def test_a_group_resumes_with_the_remaining_samples(strategy):
    saved, remaining = interrupted()
    assert run_job(strategy, num_epochs=2, resume=resume_state(saved)).counts() == remaining


def test_one_agent_resumes_with_the_remaining_samples():
    saved, remaining = interrupted()
    record = EpochRecord(job(batch=BATCH), NUM_TRAIN, "a")
    record.restore(saved.meta)
    batches = SampleOrder(NUM_TRAIN, 0).batches(1, record.begin_epoch())
    assert Counter(index for batch in batches for index in batch) == remaining
    layout = next(iter(ten_epochs(FIXED).outcome.workers.values())).layout
    assert record.checkpoint_meta(layout, 0)["anchor_epoch"] == 0
