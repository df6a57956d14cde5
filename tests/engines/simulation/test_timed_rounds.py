"""Rounds that end by the clock, in virtual time: samples, schedules, faults and the planner."""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import replace
from functools import partial
from itertools import count, pairwise

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.errors import JobError, StrategyError
from coterie.leases import count_positions
from coterie.planner.deterministic import check_deterministic
from coterie.planner.exact import check_exact
from coterie.rounds.agents.group import queued_steps, step, timed_exchange
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.runtime import effects
from coterie.rounds.coordinator.group import fill_queues, receive_files
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.log.audit import audit
from coterie.sync.parser import parse
from coterie.tasks.hooks import TrainingHooks
from coterie.tasks.reinforcement import DQN, PPO
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.snapshot import Snapshot
from coterie.world import Device, Link
from tests.support.refusals import refusal
from tests.support.simulate import simulate
from tests.support.timed_rounds import (
    NUM_TRAIN,
    TIMED,
    Counter,
    assert_weights_match_the_log,
    competing,
    counting,
    exchanges,
    final_workers,
    logged_weights,
    of_kind,
    timed_job,
    world,
)


def random_faults(seed):
    rng = random.Random(seed)
    faults, victims = competing(seed), rng.sample("abc", 2)
    for name in victims:
        kind = rng.choice(["kill", "kill", "cut", "stop"])
        faults.append(Fault(name, rng.uniform(2.5, 14), rng.choice([0.3, 1.0, 6.0]), kind))
    near_s = faults[-1].at_s + rng.uniform(-0.3, 0.3)
    return [*faults, Fault("", rng.choice([near_s, rng.uniform(3, 14)]), 0.4, "coordinator")]


def accuracy(outputs, labels):
    return (outputs.argmax(1) == labels).float().mean()


def seeds(num):
    """Return seeds of which only the first runs on every change."""
    return [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, num))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(36))
def test_every_sample_enters_the_model_once_despite_faults(seed):
    given = timed_job(score_every=1 + seed % 3, checkpoint_every_s=3.0)
    links = world(latency_s=[0.005, 0.08][seed % 2])
    result = simulate(given, counting(), links, random_faults(seed))
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.slow
@pytest.mark.parametrize("losers", ["b", "bc"])
def test_an_agent_that_missed_a_result_receives_it(monkeypatch, losers):
    run, missed = timed_exchange.TimedExchange.run, []

    def lose_result(exchange):
        yield from run(exchange)
        if exchange._name in losers and exchange.order.first_round in (2, 4):
            missed.append(exchange.order.first_round)
            exchange.result = None
            raise step.Aborted("the connection broke")

    monkeypatch.setattr(timed_exchange.TimedExchange, "run", lose_result)
    result = simulate(timed_job(), counting(), world(), competing(0))
    assert set(missed) == {2, 4}
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.parametrize("seed", seeds(10))
def test_a_round_spans_epochs(seed):
    given = timed_job(strategy="chain(Timed(70), Reduce(), Outer(1.0))", checkpoint_every_s=2.0)
    result = simulate(given, counting(), world(), random_faults(seed) if seed else ())
    assert seed or len([each for each in exchanges(result.events)[0] if each["leases"]]) == 2
    assert len({event["loss"] for event in of_kind(result, "epoch")}) == 3 or seed
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.fixture
def step_times(monkeypatch):
    """Record when each agent begins and ends its local steps."""
    take_step, times = queued_steps._take_step, defaultdict(list)

    def recording(member, queue):
        began_s = yield effects.Now()
        yield from take_step(member, queue)
        times[member.name].append((began_s, (yield effects.Now())))

    monkeypatch.setattr(queued_steps, "_take_step", recording)
    return times


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        Fault("c", 5.0),
        Fault("c", 5.0, 0.5),
        Fault("c", 5.0, 3.0, "cut"),
        Fault("c", 5.0, kind="slow", factor=30.0),
    ],
    ids=["killed", "joins", "silent", "useless"],
)
def test_no_agent_stops_for_another_one(step_times, fault):
    slow = world().with_links(tuple(Link(k.a, k.b, 0.02, 1e4) for k in world().links))
    given = timed_job(until={"epochs": 8}, score_every=8, checkpoint_every_s=2.0)
    result = simulate(given, counting(), slow, [fault])
    for name in "ab":
        steps = step_times[name][:-4]  # The last batches go to whoever finishes them first.
        pauses_s = [next_s - ended_s for (_, ended_s), (next_s, _) in pairwise(steps)]
        assert max(pauses_s) < 2 * slow.devices[0].step_s(6)
        assert sum(map(bool, pauses_s)) <= 2  # A simulated group takes a moment to connect.
    assert audit(result.events).is_exact


def test_the_survivors_of_a_failure_repeat_no_step(step_times):
    result = simulate(timed_job(), counting(), world(), [Fault("c", 5.0)])
    committed = sum(e["num_steps"] for e in of_kind(result, "work") if e["member"] == "a")
    assert committed == len(step_times["a"])


def test_progress_and_limits_work_within_a_round():
    strategy = "chain(Timed(500), Reduce(), Outer(1.0))"
    result = simulate(timed_job(strategy=strategy, until={"minutes": 0.1}), counting(), world())
    assert len(exchanges(result.events)) == 1
    assert 60 < result.summary["steps"] < 80
    assert len({event["steps"] for event in of_kind(result, "progress")}) > 4


@pytest.mark.parametrize("epochs", [0.3, 1.1, 1.6])
def test_a_run_ends_within_an_epoch(epochs):
    result = simulate(timed_job(until={"epochs": epochs}), counting(), world())
    num_trained = sum(event["num_samples"] for event in of_kind(result, "work"))
    assert result.checkpoints
    assert 0 <= num_trained - int(epochs * NUM_TRAIN) <= 2


def test_a_checkpoint_holds_only_committed_steps():
    scheduler = partial(torch.optim.lr_scheduler.StepLR, step_size=10**6)
    setup = counting(scheduler=scheduler, scheduler_every="step")
    result = simulate(timed_job(checkpoint_every_s=2.0), setup, world(latency_s=0.05))
    assert len(result.checkpoints) > 2
    for saved in result.checkpoints:
        rounds = [r for r in exchanges(result.events) if r[0]["last_round"] <= saved.meta["round"]]
        expected = logged_weights(rounds, result.workers["a"].sample_order)
        snapshot = Snapshot.from_files(saved.files, "b")
        torch.testing.assert_close(snapshot.weights["counts"], expected)
        assert snapshot.private["scheduler"]["last_epoch"] == saved.meta["num_steps"]


@pytest.mark.slow
def test_a_plateau_schedule_gets_the_loss_of_each_epoch():
    scheduler = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, mode="max", patience=0)
    result = simulate(timed_job(), counting(scheduler=scheduler), world(), competing(0))
    for worker in final_workers(result):
        assert worker.learner.scheduler.best == of_kind(result, "epoch")[0]["loss"]
        assert worker.learner.optimizer.param_groups[0]["lr"] == pytest.approx(0.01)


def test_a_sample_with_an_invalid_loss_ends_the_run():
    setup = counting()
    task = setup.task

    def poisoned(counts, indices):
        return -counts.sum() * (torch.nan if 7 in indices else 1)

    pairs = TensorDataset(torch.arange(NUM_TRAIN), torch.arange(NUM_TRAIN))
    setup = replace(setup, task=Supervised(task.name, Counter, pairs, pairs, poisoned))
    result = simulate(timed_job(), setup, world())
    assert "Lower the learning rate" in of_kind(result, "error")[0]["text"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
def test_a_run_resumes_within_an_epoch_on_other_agents(seed):
    first = simulate(timed_job(checkpoint_every_s=1.0), counting(), world(), random_faults(seed))
    saved = next(each for each in first.checkpoints[::-1] if any(each.meta["free"].values()))
    resume = ResumeState(saved.files, saved.meta)
    second = simulate(timed_job(), counting(), world("ad"), competing(seed), resume)
    logged = [e for e in first.events if e["kind"] in ("block", "committed", "term", "work")]
    kept = [e for e in logged if e.get("first_round", 0) <= saved.meta["round"]]
    epochs = [e for e in of_kind(first, "epoch") if e["steps"] <= saved.meta["num_steps"]]
    assert_weights_match_the_log([*second.events, *kept, *epochs], final_workers(second))


@pytest.mark.parametrize("seed", seeds(10))
def test_a_schedule_follows_the_group_and_ends_with_the_last_step(seed):
    scheduler = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=1.0, total_steps=93)
    setup = counting(scheduler=scheduler, scheduler_every="step")
    result = simulate(timed_job(until={"steps": 93}), setup, world(), random_faults(seed))
    assert result.summary["steps"] == 93
    assert {each.learner.scheduler.last_epoch for each in final_workers(result)} == {93}


def test_a_round_with_an_invalid_loss_is_trained_again(monkeypatch):
    setup, calls = counting(), iter(range(10**6))
    loss = Supervised.loss

    def sometimes_invalid(task, model, batch):
        is_invalid = model.counts.sum() > 200 and next(calls) % 17 == 0
        return loss(task, model, batch) * (torch.nan if is_invalid else 1)

    monkeypatch.setattr(Supervised, "loss", sometimes_invalid)
    result = simulate(timed_job(checkpoint_every_s=0.5), setup, world())
    assert of_kind(result, "offence")
    for meta in (each.meta for each in result.checkpoints):
        rounds = [e for e in of_kind(result, "committed") if e["last_round"] <= meta["round"]]
        num_trained = sum(count_positions(s) for e in rounds for s in e["leases"].values())
        assert (num_trained + sum(map(count_positions, meta["free"].values()))) % NUM_TRAIN == 0
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.slow
def test_agents_agree_on_batch_statistics_with_compression_and_momentum():
    inputs = 3 + torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
    pairs = TensorDataset(inputs, inputs.argmax(1))
    task = Supervised("bn", nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4)), pairs, pairs)
    strategy = "chain(Timed(5), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.5, nesterov=True))"
    setup = LearnerSetup(task, partial(torch.optim.SGD, lr=0.2))
    result = simulate(timed_job(strategy=strategy), setup, world(), random_faults(1))
    first, *others = (each.learner.model[0].running_mean for each in final_workers(result))
    assert all(torch.equal(first, other) for other in others)
    assert first.tolist() == pytest.approx([3] * 4, abs=0.3)
    assert result.summary["metrics"]["test_loss"] < 0.7


@pytest.mark.parametrize("algorithm", [partial(PPO, n_epochs=1, minibatches=1), DQN])
def test_reinforcement_learning_takes_each_environment_step_once(algorithm):
    task = algorithm("CartPole-v1", num_environments=2, steps_per_epoch=240, test_episodes=1)
    setup = LearnerSetup(task, torch.optim.Adam)
    result = simulate(timed_job(until={"epochs": 1}), setup, world("ab"), competing(0))
    assert sum(event["num_samples"] for event in of_kind(result, "work")) == 240
    assert len({each.digest() for each in final_workers(result)}) == 1


def waiting_fraction(result):
    waited_s = sum(event["exchange_s"] for event in of_kind(result, "work"))
    return waited_s / (waited_s + sum(event["compute_s"] for event in of_kind(result, "work")))


@pytest.mark.slow
def test_agents_hardly_wait_beside_a_competing_program():
    timed, fixed = (
        waiting_fraction(simulate(timed_job(strategy=s), counting(), world("ab"), competing(0, 30)))
        for s in (TIMED, "local-sgd(5)")
    )
    assert timed < 0.03 < 0.1 < fixed


@pytest.mark.slow
@pytest.mark.parametrize(("given", "is_chosen"), [({}, True), ({"exact": True}, False)])
def test_auto_takes_local_steps_in_timed_rounds(given, is_chosen):
    long_job = timed_job(strategy="auto", until={"epochs": 21}, score_every=21, **given)
    result = simulate(long_job, counting(), world("ab", 0.05))
    assert ("Timed" in result.summary["strategy"]) == is_chosen
    assert audit(result.events).is_exact


def test_an_agent_with_an_empty_queue_continues_during_an_exchange(step_times, monkeypatch):
    num_wanted = fill_queues._num_wanted

    def hesitating(run, *arguments):
        return 0.0 if 5 < run.now_s < 7 else num_wanted(run, *arguments)

    monkeypatch.setattr(fill_queues, "_num_wanted", hesitating)
    slow = world("ab").with_links((Link("a", "b", 0.0, 200.0),))
    simulate(timed_job(until={"epochs": 2}), counting(), slow)
    assert any(7 <= began_s < 8 for began_s, _ in step_times["a"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_auto_changes_between_fixed_and_timed_rounds_despite_faults(seed):
    faults = [replace(f, at_s=f.at_s + 5) for f in random_faults(seed) if f.kind != "slow"]
    given = timed_job(strategy="auto", until={"epochs": 5})
    gpus = replace(world(), devices=tuple(Device(name, 0.15, 0.005) for name in "abc"))
    result = simulate(given, counting(), gpus, [*faults, *competing(seed, 30)])
    assert len({each.digest() for each in final_workers(result)}) == 1
    assert audit(result.events).is_exact
    assert result.summary["epochs"] == 5
    assert any("Timed" in event["strategy"] for event in of_kind(result, "block"))


class FallingSGD(torch.optim.SGD):
    rates_fall = True


class UnfreezingHooks(TrainingHooks):
    may_unfreeze = True


class Hooked(Supervised):
    def hooks(self, model, progress):
        return UnfreezingHooks()


@pytest.mark.parametrize(
    ("kind", "container", "optimizer", "message"),
    [
        (Supervised, list, FallingSGD, refusal("timed/falling-rate")),
        (Hooked, list, torch.optim.SGD, refusal("timed/hooks")),
        (Supervised, set, torch.optim.SGD, refusal("timed/stream")),
    ],
)
def test_a_task_that_needs_fixed_rounds_is_refused(kind, container, optimizer, message):
    pairs = container((index, index) for index in range(NUM_TRAIN))
    task = kind("count", Counter, pairs, pairs, counting().task.criterion)
    result = simulate(timed_job(), LearnerSetup(task, optimizer), world("ab"))
    assert message in of_kind(result, "error")[0]["text"]
    assert not of_kind(result, "block")


def test_auto_keeps_fixed_rounds_for_a_task_that_needs_them():
    setup = replace(counting(), optimizer=FallingSGD)
    result = simulate(timed_job(strategy="auto"), setup, world("ab", 0.02), competing(0, 30))
    assert "Timed" not in str(of_kind(result, "decision"))


@pytest.mark.parametrize(
    ("check", "message"),
    [
        (check_deterministic, refusal("deterministic/dynamic")),
        (check_exact, "Remove `exact`"),
    ],
)
def test_repeatable_runs_and_exact_runs_refuse_timed_rounds(check, message):
    with pytest.raises((JobError, StrategyError), match=message):
        check(parse(TIMED))


@pytest.mark.parametrize(
    "text",
    ["Timed(8, overlap=1), Reduce()", "Timed(8), Push()", "Timed(8), Even(), Reduce()"],
)
def test_unsuitable_transforms_are_refused(text):
    with pytest.raises(StrategyError, match="Timed"):
        parse(f"chain({text}, Outer(1.0))")


@pytest.mark.slow
def test_the_planner_corrects_a_lasting_prediction_error(monkeypatch):
    finish_round = step.finish_round

    def with_unreported_work(*arguments):
        yield from finish_round(*arguments)
        yield step.effects.Compute(lambda: None, (8,))

    monkeypatch.setattr(step, "finish_round", with_unreported_work)
    given = timed_job(strategy="local-sgd(4)", until={"epochs": 6}, score_every=6)
    result = simulate(given, counting(), world(), [Fault("a", 18.0, kind="slow", factor=2.0)])
    first, *_, last = of_kind(result, "outcome")
    assert first["error"] > 0.3
    assert of_kind(result, "decision")[-1]["world"]["time_factors"][0][1] > 1.3
    assert abs(last["error"]) < first["error"] / 2


@pytest.mark.slow
def test_machines_that_slow_down_do_not_count_against_the_kind_of_round():
    drift = [Fault(name, at_s, kind="slow", factor=1.04) for name in "ab" for at_s in range(3, 24)]
    faults = [*drift, Fault("a", 20.0, kind="slow", factor=2.0)]
    given = timed_job(until={"epochs": 5}, score_every=5)
    result = simulate(given, counting(), world("ab"), faults)
    factors = dict(of_kind(result, "decision")[-1]["world"]["time_factors"])
    assert factors["timed"] < 1.05 < factors["steps"]


@pytest.mark.parametrize("strategy", [TIMED, "all-reduce"])
def test_a_run_that_resumes_at_its_last_step_is_evaluated(strategy):
    given = timed_job(strategy=strategy, until={"epochs": 1})
    first = simulate(given, counting(), world("ab"))
    saved = first.checkpoints[-1]
    second = simulate(given, counting(), world("ab"), (), ResumeState(saved.files, saved.meta))
    assert second.summary["metrics"] == first.summary["metrics"]


@pytest.mark.slow
@pytest.mark.parametrize("until", [{"epochs": 3}, {"accuracy": 0.8, "epochs": 30}])
def test_the_delivered_weights_have_the_printed_score(until):
    inputs = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
    pairs = TensorDataset(inputs, inputs.argmax(1))
    task = Supervised(
        "bn",
        nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4)),
        pairs,
        pairs,
        metrics={"accuracy": accuracy},
    )
    setup = LearnerSetup(task, partial(torch.optim.SGD, lr=0.05))
    given = timed_job(until=until, checkpoint_every_s=0.01)
    result = simulate(given, setup, world(), [Fault("c", 4.2)])
    saved = {each.meta["round"]: each.files for each in result.checkpoints}
    scores = of_kind(result, "scores")
    assert scores[-1]["round"] == max(saved)
    assert result.summary["epochs"] < 30
    for event in scores:
        model = task.build().eval()
        model.load_state_dict(Snapshot.from_files(saved[event["round"]], "a").weights)
        loss = nn.functional.cross_entropy(model(inputs), inputs.argmax(1))
        assert event["metrics"]["test_loss"] == pytest.approx(loss.item(), rel=1e-5)


@pytest.mark.parametrize("strategy", [TIMED, "local-sgd(5)", "all-reduce"])
def test_the_log_has_all_rounds_of_a_checkpoint_once_it_is_complete(monkeypatch, strategy):
    accept, unlogged = receive_files._accept, set()

    def recording(run, *arguments):
        accept(run, *arguments)
        rounds = [*run.progress.ledger.provisional, *run.progress.ledger.issued]
        unlogged.update(number for number in rounds if number <= run.results.last_saved_round)

    monkeypatch.setattr(receive_files, "_accept", recording)
    given = timed_job(strategy=strategy, until={"epochs": 1}, checkpoint_every_s=1.0)
    assert len(simulate(given, counting(), world("ab")).checkpoints) > 1
    assert not unlogged


def test_a_newcomer_in_the_first_round_gets_the_frozen_weights(monkeypatch):
    numbers = count()

    def make_worker(name, learner, **options):
        learner.model.frozen.data.fill_(next(numbers) >= 2)
        return Worker(name, learner, **options)

    def model():
        counter = Counter()
        counter.frozen = nn.Parameter(torch.zeros(300_000), requires_grad=False)
        return counter

    monkeypatch.setattr("coterie.engines.simulation.simulation.Worker", make_worker)
    pairs = TensorDataset(torch.arange(NUM_TRAIN), torch.arange(NUM_TRAIN))
    task = Supervised("count", model, pairs, pairs, counting().task.criterion)
    given = timed_job(strategy="chain(Timed(500), Reduce(), Outer(1.0))")
    result = simulate(given, replace(counting(), task=task), world("ab"), [Fault("b", 4.0, 0.5)])
    assert [bool(each.learner.model.frozen.any()) for each in final_workers(result)] == [False] * 2


def test_batch_sizes_recover_from_a_slow_start():
    faults = [Fault("b", 0.0, kind="slow", factor=4.0), Fault("b", 4.0, kind="slow", factor=0.25)]
    result = simulate(timed_job(), counting(), world("ab"), faults)
    first, *_, last = (event["chosen"]["shares"] for event in of_kind(result, "decision"))
    assert first["b"] <= 3
    assert last["b"] >= 5


class WithClassCounts(nn.Linear):
    """Scales its outputs by the classes that it has counted in training."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("seen", torch.ones(4, dtype=torch.int64))

    def forward(self, inputs):
        if self.training:
            self.seen += inputs.argmax(1).bincount(minlength=4)
        return super().forward(inputs) * self.seen.log()


def test_discarded_steps_leave_no_trace_in_integer_buffers():
    inputs = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
    pairs = TensorDataset(inputs, inputs.argmax(1))
    task = Supervised("counts", WithClassCounts, pairs, pairs, metrics={"accuracy": accuracy})
    given = timed_job(until={"accuracy": 0.5, "epochs": 30})
    result = simulate(given, LearnerSetup(task, partial(torch.optim.SGD, lr=0.2)), world())
    assert result.summary["epochs"] < 5
    model = WithClassCounts().eval()
    model.load_state_dict(Snapshot.from_files(result.checkpoints[-1].files, "a").weights)
    loss = nn.functional.cross_entropy(model(inputs), inputs.argmax(1))
    assert result.summary["metrics"]["test_loss"] == pytest.approx(loss.item(), rel=1e-5)


def test_large_integers_in_buffers_stay_exact():
    hashes = [2**60 + 1, -(2**60) - 1, 2**63 - 1, -1]

    class WithHashes(nn.Linear):
        def __init__(self):
            super().__init__(4, 4)
            self.register_buffer("hashes", torch.zeros(4, dtype=torch.int64))

        def forward(self, inputs):
            if self.training:
                self.hashes.copy_(torch.tensor(hashes))
            return super().forward(inputs)

    pairs = TensorDataset(torch.ones(NUM_TRAIN, 4), torch.arange(NUM_TRAIN) % 4)
    task = Supervised("hashes", WithHashes, pairs, pairs)
    setup = LearnerSetup(task, partial(torch.optim.SGD, lr=0.1))
    result = simulate(timed_job(until={"epochs": 1}), setup, world())
    saved = Snapshot.from_files(result.checkpoints[-1].files, "a").weights
    assert saved["hashes"].tolist() == hashes


def test_a_long_evaluation_does_not_count_as_a_stuck_step():
    slow = replace(world("ab"), devices=tuple(Device(name, 0.002, 0.3) for name in "ab"))
    result = simulate(timed_job(strategy="all-reduce", until={"steps": 12}), counting(), slow)
    assert of_kind(result, "scores")[-1]["seconds"] > 15
    assert not of_kind(result, "warning")
    assert not [each for each in of_kind(result, "agent") if each["state"] == "suspected"]
