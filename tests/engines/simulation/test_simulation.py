"""Real workers and coordinators in virtual time: equivalences, faults and resumed runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.cluster.transport.control import messages as messages
from coterie.cluster.transport.data.in_memory import MemoryTransport, PendingCollective
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.planner.cost.communication import profile_of
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.rounds.coordinator.decisions import replanning
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, ResumeState
from coterie.runs.log.audit import Audit, audit
from coterie.sync import fragments
from coterie.sync.parser import parse
from coterie.training.sample_order import SampleOrder
from coterie.world import Device
from tests.engines.conftest import finished_epochs
from tests.support.refusals import refusal
from tests.support.simulate import simulate
from tests.support.simulated_jobs import (
    BATCH,
    INPUTS,
    NUM_TRAIN,
    TARGETS,
    Optimizer,
    adam,
    job,
    setup,
    supervised,
    world,
)

UNDER_WAY_S = 2.3  # the first round is over by then, four epochs are not


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9)


def deep() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))


def test_streamed_gradients_save_the_overlapped_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def played(bucket_bytes: int) -> tuple[float, float]:
        monkeypatch.setattr(fragments, "BUCKET_BYTES", bucket_bytes)
        profile_of.cache_clear()  # it was asked before how many buckets there are
        made = setup(task=supervised(deep))
        with torch.random.fork_rng(devices=[]):
            outcome = Simulation(job(), made, replace(world(), links=links)).run(limit_s=60)
        (*_, planned), (*_, came) = (of_kind(outcome, kind) for kind in ("decision", "outcome"))
        return planned["chosen"]["hidden_s"], came["achieved_round_s"]

    links = tuple(replace(link, bytes_per_s=6e4) for link in world().links)
    (hidden_s, streamed_s), (nothing_s, whole_s) = played(64), played(1 << 20)
    profile_of.cache_clear()
    assert hidden_s > 0.005
    assert nothing_s == 0
    assert whole_s - streamed_s == pytest.approx(hidden_s, rel=0.1)


def audited(events: list[dict[str, Any]]) -> Audit:
    return audit([{"kind": "run", "num_train": NUM_TRAIN}, *events])


def of_kind(outcome: SimulationResult, kind: str) -> list[dict[str, Any]]:
    return [event for event in outcome.events if event["kind"] == kind]


def vectors(outcome: SimulationResult) -> list[Tensor]:
    return [worker.learner.vector() for worker in outcome.workers.values()]


def all_equal(found: Sequence[Tensor]) -> bool:
    return len(found) > 0 and all(torch.equal(found[0], other) for other in found)


# One run is the same run


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["auto", "all-reduce-int8", "diloco-int8(4)"])
def test_the_same_arguments_give_the_same_run_bit_for_bit(strategy: str) -> None:
    faults = [Fault("b", UNDER_WAY_S, 0.1)]
    made = job(strategy=strategy, until={"epochs": 6.0})
    first, second = (simulate(made, setup(), world(), faults) for _ in range(2))
    assert first.events == second.events
    assert first.summary == second.summary
    assert [c.files for c in first.checkpoints] == [c.files for c in second.checkpoints]
    assert all_equal(vectors(first) + vectors(second))


@pytest.mark.parametrize("strategy", ["auto", "local-sgd(3)"])
def test_all_members_end_bitwise_equal_and_every_sample_is_learned_once(strategy: str) -> None:
    outcome = simulate(job(strategy=strategy), setup(), world())
    assert set(outcome.workers) == {"a", "b", "c"}
    assert all_equal(vectors(outcome))
    assert finished_epochs(audited(outcome.events)) == (0, 1, 2, 3)
    assert outcome.summary["accuracy"] > 0.6


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "all-reduce-int8", "local-sgd(3)"])
def test_waiting_for_others_does_not_count_as_computing(strategy: str) -> None:
    where = world(latency_s=0.004)
    outcome = simulate(job(strategy=strategy), setup(), where)
    works = of_kind(outcome, "work")
    assert {work["member"] for work in works} >= {"a", "b"}
    for work in works:
        device = where.device(work["member"])
        own_s = work["num_steps"] * device.overhead_s + work["num_samples"] * device.per_sample_s
        assert work["compute_s"] == pytest.approx(own_s)
        assert work["exchange_s"] > 0.004


def test_a_simulation_leaves_the_random_state_alone() -> None:
    before = torch.get_rng_state()
    simulate(job(until={"steps": 2.0}), setup(), world("ab"))
    assert torch.equal(torch.get_rng_state(), before)


# Equal to plain torch


def plain_loop(optimizer: Optimizer, num_epochs: int) -> Tensor:
    """The whole batch on one machine, in the same order."""
    torch.manual_seed(0)
    model = nn.Linear(4, 3).double()
    stepper = optimizer(list(model.parameters()))
    for data_epoch in range(num_epochs):
        order = SampleOrder(NUM_TRAIN, seed=0).indices(data_epoch, [(0, NUM_TRAIN)])
        for start in range(0, NUM_TRAIN, BATCH):
            batch = order[start : start + BATCH]
            stepper.zero_grad()
            nn.functional.cross_entropy(model(INPUTS.double()[batch]), TARGETS[batch]).backward()
            stepper.step()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def unequal_float64(optimizer: Optimizer, strategy: str) -> Tensor:
    task = supervised(lambda: nn.Linear(4, 3).double(), INPUTS.double())
    made = job(strategy=strategy, until={"epochs": 2.0})
    with torch.random.fork_rng(devices=[]):
        outcome = simulate(made, setup(optimizer, task=task), world())
        assert len(set(outcome.summary["shares"].values())) == 3
        return vectors(outcome)[0]


@pytest.mark.parametrize("optimizer", [sgd, adam])
def test_three_unequal_members_equal_the_plain_loop_on_whole_batches(optimizer: Optimizer) -> None:
    with torch.random.fork_rng(devices=[]):
        wanted_N = plain_loop(optimizer, 2)
    found_N = unequal_float64(optimizer, "chain(Reduce())")
    torch.testing.assert_close(found_N, wanted_N, rtol=0, atol=1e-12)


def test_without_weights_unequal_members_do_not_equal_it() -> None:
    with torch.random.fork_rng(devices=[]):
        wanted_N = plain_loop(sgd, 2)
    found_N = unequal_float64(sgd, "chain(Reduce(weighted=False))")
    assert (found_N - wanted_N).abs().max() > 1e-4


def test_synchronising_after_each_sgd_step_equals_averaging_gradients() -> None:
    def plain(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.1)

    walked_N = unequal_float64(plain, "local-sgd(1)")
    torch.testing.assert_close(walked_N, unequal_float64(plain, "all-reduce"), rtol=0, atol=1e-12)


# Whatever dies


@pytest.mark.slow
def test_a_death_while_the_first_group_connects_does_not_end_the_run() -> None:
    healthy = simulate(job(), setup(), world())
    (formed_s,) = [e["time_s"] for e in of_kind(healthy, "term")]
    for delay_s in (0.0005, 0.002, 0.004, 0.006):
        outcome = simulate(job(), setup(), world(), [Fault("c", formed_s + delay_s)])
        assert finished_epochs(audited(outcome.events)) == (0, 1, 2, 3)
        assert set(outcome.workers) == {"a", "b"}


def test_the_run_fails_when_all_members_died() -> None:
    faults = [Fault(name, UNDER_WAY_S) for name in "abc"]
    outcome = simulate(job(), setup(), world(), faults)
    (error,) = of_kind(outcome, "error")
    assert "All agents that had the trained model have failed" in error["text"]


@pytest.mark.slow
def test_a_newcomer_without_links_does_not_disturb_a_decision() -> None:
    """b dies before its links were probed, returns, and is not in yet when a is killed."""
    away, made = Fault("b", 0.5, 1.2), job(until={"epochs": 8.0})
    undisturbed = simulate(made, setup(), world(), [away])
    measured_s = of_kind(undisturbed, "measured")[-1]["time_s"]
    taken_in_s = of_kind(undisturbed, "term")[-1]["time_s"]
    assert of_kind(undisturbed, "term")[0]["time_s"] < measured_s < taken_in_s
    for part in (0.01, 0.3, 0.6, 0.9):
        at_s = measured_s + part * (taken_in_s - measured_s) - 0.01  # the news takes 10 ms
        outcome = simulate(made, setup(), world(), [away, Fault("a", at_s)])
        assert of_kind(outcome, "error") == []
        assert audited(outcome.events).is_exact


class ExcludesMember(Simulation):
    """A simulation in which the coordinator excludes a member during the run."""

    drop_at_s = UNDER_WAY_S
    dropped = ""

    def _send_heartbeats(self) -> None:
        run = self.coordinator.run
        if not self.dropped and self._now_s >= self.drop_at_s and run.planning.plan:
            self.dropped = "c"
            device = run.membership.members["c"].device
            assert device is not None
            run.membership.members["c"].device = Device(
                "c", 5.0, 5.0, 10**6
            )  # far too slow to take part
            run.planning.last_replan_check_s = -1e9
        super()._send_heartbeats()


@pytest.mark.slow
def test_a_member_that_dies_while_it_is_excluded_delays_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rounds of the old group, with it, still run when the new group is formed."""
    monkeypatch.setattr(
        replanning, "update_estimates", lambda run: None
    )  # its reports would say how fast it is

    def cut(faults: Sequence[Fault]) -> tuple[Simulation, SimulationResult]:
        with torch.random.fork_rng(devices=[]):
            simulation = ExcludesMember(job(until={"epochs": 8.0}), setup(), world(), faults)
            return simulation, simulation.run(limit_s=60)

    _, undisturbed = cut([])
    (named_s,) = [e["time_s"] for e in of_kind(undisturbed, "term") if e["members"] == ["a", "b"]]
    for delay_s in (-0.005, 0.002, 0.03, 0.1, 0.3):
        simulation, outcome = cut([Fault("c", named_s + delay_s)])
        run = simulation.coordinator.run
        assert run.is_done
        assert of_kind(outcome, "error") == []
        assert finished_epochs(audited(outcome.events)) == tuple(range(8))
        assert outcome.checkpoints[-1].meta["round"] == run.progress.ledger.committed


def test_an_aborted_collective_without_a_death_is_repeated() -> None:
    class Torn(Simulation):
        aborted = False

        def _send_heartbeats(self) -> None:
            if not self.aborted and self._now_s > UNDER_WAY_S:
                self.aborted = True
                self._remove_agent("a")  # in some collective: nobody hears its outcome
                for name, agent in self._agents.items():
                    if any(coroutine.waits_for == "collective" for coroutine in agent.coroutines):
                        self.coordinator.receive(
                            name,
                            messages.RoundAborted(
                                group_version=self.coordinator.run.membership.group.version
                            ),
                            self._now_s,
                        )
            super()._send_heartbeats()

    with torch.random.fork_rng(devices=[]):
        simulation = Torn(job(until={"epochs": 8.0}), setup(), world())
        outcome = simulation.run(limit_s=60)
    assert simulation.coordinator.run.is_done
    assert audited(outcome.events).is_exact
    assert all_equal(vectors(outcome))


# Stopped and resumed


def stopped(
    strategy: str = "all-reduce", num_steps: float = 12.0, names: str = "abc"
) -> SimulationResult:
    return simulate(job(strategy=strategy, until={"steps": num_steps}), setup(), world(names))


def resume_of(point: CheckpointData) -> ResumeState:
    return ResumeState(point.files, point.meta)


@pytest.mark.parametrize(
    ("strategy", "names"),
    [("all-reduce-int8", "ab"), ("all-reduce-int8", "abcd"), ("local-sgd(2)", "c")],
)
def test_any_members_resume_with_the_remaining_samples(strategy: str, names: str) -> None:
    first = stopped(strategy)
    point = first.checkpoints[-1]
    then = simulate(job(strategy=strategy), setup(), world(names), resume=resume_of(point))
    assert point.meta["num_steps"] == 12
    assert then.summary["epochs"] == 4
    # Which of first and second run tells that an epoch ended does not matter: positions do.
    ends = [{"kind": "epoch", "data_epoch": epoch} for epoch in range(4)]
    committed = of_kind(first, "committed") + of_kind(then, "committed")
    assert finished_epochs(audited([*committed, *ends])) == (0, 1, 2, 3)
    assert all_equal(vectors(then))
    worker = next(iter(then.workers.values()))
    assert worker.committed_round == point.meta["round"] + len(of_kind(then, "committed"))


def test_a_run_can_be_resumed_from_any_checkpoint() -> None:
    made = job(until={"epochs": 8.0}, checkpoint_every_s=0.2)
    undisturbed = simulate(made, setup(), world())
    assert len(undisturbed.checkpoints) > 4
    point = undisturbed.checkpoints[2]
    then = simulate(made, setup(), world(), resume=resume_of(point))
    assert then.summary["epochs"] == 8
    assert all_equal(vectors(undisturbed) + vectors(then))


def refused(**given: Any) -> str:
    point = stopped().checkpoints[-1]
    made = setup(given.pop("optimizer", adam), **given)
    outcome = simulate(job(), made, world(), resume=resume_of(point))
    (error,) = of_kind(outcome, "error")
    return str(error["text"])


def test_another_model_optimizer_or_data_set_is_refused() -> None:
    assert "a checkpoint of another model. Resume" in refused(
        task=supervised(lambda: nn.Sequential(nn.Linear(4, 3)))
    )
    assert "optimizer Adam, but the job uses SGD" in refused(optimizer=sgd)
    assert "trained on 60 samples, but the dataset has 50" in refused(
        task=supervised(lambda: nn.Linear(4, 3), INPUTS[:50])
    )


# What ends a run


def test_a_loss_that_is_not_finite_ends_the_run_with_the_reason() -> None:
    broken = INPUTS.clone()
    broken[17] = float("nan")
    task = supervised(lambda: nn.Linear(4, 3), broken)
    outcome = simulate(job(), setup(task=task), world())
    (error,) = of_kind(outcome, "error")
    assert "The loss is nan at step" in error["text"]
    assert "check the data for invalid samples" in error["text"]


def test_non_finite_local_steps_are_not_shared() -> None:
    def wild(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=1e38)

    outcome = simulate(job(strategy="local-sgd(1)"), setup(wild), world("ab"))
    (error,) = of_kind(outcome, "error")
    assert "Lower the learning rate" in error["text"]


@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(3)"])
@pytest.mark.parametrize("num_steps", [1.0, 10.0, 9.5])
def test_a_limit_of_steps_is_exact(strategy: str, num_steps: float) -> None:
    outcome = simulate(job(strategy=strategy, until={"steps": num_steps}), setup(), world())
    assert outcome.summary["steps"] == -(-num_steps // 1)


def test_a_metric_ends_the_run() -> None:
    made = job(until={"accuracy": 0.7, "epochs": 200.0})
    outcome = simulate(made, setup(), world())
    assert outcome.summary["accuracy"] >= 0.7
    assert outcome.summary["epochs"] < 200


@pytest.mark.parametrize("batch", [BATCH, NUM_TRAIN])
def test_an_optimizer_with_a_closure_takes_local_steps(batch: int) -> None:
    def lbfgs(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.LBFGS(parameters, lr=0.1, max_iter=2)

    made = job(strategy="auto", until={"epochs": 2.0}, batch=batch, trade_quality=True)
    outcome = simulate(made, setup(lbfgs), replace(world(), batch=batch))
    assert "Every" in outcome.summary["strategy"]
    assert all_equal(vectors(outcome))
    (error,) = of_kind(simulate(job(), setup(lbfgs), world()), "error")
    assert refusal("closure/strategy") in error["text"]


# Sentences


class Switch(Simulation):
    """A simulation in which the strategy of the job changes during the run."""

    def _send_heartbeats(self) -> None:
        if self._now_s >= UNDER_WAY_S and self.coordinator.run.job.strategy != "diloco(4)":
            self.coordinator.run.job = job(strategy="diloco(4)", until={"epochs": 12.0})
            planning = self.coordinator.run.planning
            planning.requested_strategy = parse("diloco(4)")
            planning.plan = replace(planning.plan, strategy=repr(planning.requested_strategy))
        super()._send_heartbeats()


@pytest.mark.slow
@pytest.mark.parametrize("faults", [[], [Fault("b", 2.32, 0.1)], [Fault("a", 2.3)]])
def test_the_strategy_can_change_during_a_run(faults: list[Fault]) -> None:
    started = job(strategy="all-reduce-int8", until={"epochs": 12.0})
    with torch.random.fork_rng(devices=[]):
        outcome = Switch(started, setup(), world(), faults).run(limit_s=60)
    memory = [worker.snapshot().strategy for worker in outcome.workers.values()]
    assert memory == [repr(parse("diloco(4)"))] * len(memory)
    assert finished_epochs(audited(outcome.events)) == tuple(range(12))
    assert all_equal(vectors(outcome))


class TrunkAndHead(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.trunk, self.head = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        found: Tensor = self.head(self.trunk(inputs))
        return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "faults"),
    [
        ('chain(Only("trunk.*"), Reduce())', []),
        ('chain(Only("trunk.*"), Reduce())', [Fault("c", UNDER_WAY_S)]),
        ('chain(Every(2), Only("trunk.*"), Reduce(), Outer(1.0))', [Fault("c", UNDER_WAY_S)]),
        ('chain(Every(2), Only("trunk.*"), Push(), Outer(1.0))', []),
        (
            'chain(Every(2), Only("trunk.*"), ErrorFeedback(Int8()), Push(), Outer(1.0))',
            [Fault("c", UNDER_WAY_S)],
        ),
    ],
)
def test_only_the_trunk_is_shared_and_heads_stay_private(
    strategy: str, faults: list[Fault]
) -> None:
    made = job(strategy=strategy, until={"epochs": 6.0})
    outcome = simulate(made, setup(task=supervised(TrunkAndHead)), world(), faults)
    assert len(outcome.workers) == 3 - len(faults)
    weights = [worker.learner.weights() for worker in outcome.workers.values()]
    assert all_equal([each["trunk.weight"] for each in weights])
    heads = [each["head.weight"] for each in weights]
    assert all(not torch.equal(heads[0], other) for other in heads[1:])
    healed = [e for e in of_kind(outcome, "agent") if e["state"] in {"healed", "rejoined"}]
    assert healed == []  # a head of one's own is no reason to take over another's


def test_a_single_member_sends_no_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    offer = MemoryTransport.submit

    def noting(self: MemoryTransport, member: str, call: PendingCollective) -> Any:
        asked.append(call.op)
        return offer(self, member, call)

    monkeypatch.setattr(MemoryTransport, "submit", noting)
    outcome = simulate(job(strategy="all-reduce"), setup(), world("a"))
    assert outcome.summary["steps"] == 32
    assert set(asked) == {"form", "gather"}


def test_a_member_that_replaces_another_continues_from_its_parameters() -> None:
    """With slow links one device trains alone; once it becomes slow, the other one does."""
    far, made = world("ab", latency_s=30.0), job(strategy="auto", until={"epochs": 12.0})
    with torch.random.fork_rng(devices=[]):
        moved = Simulation(made, setup(), far, [Fault("a", UNDER_WAY_S, kind="slow", factor=9.0)])
        outcome = moved.run(limit_s=1800)
    crews = [list(each["chosen"]["shares"]) for each in of_kind(outcome, "decision")]
    assert (crews[0], crews[-1]) == (["a"], ["b"])
    stayed = simulate(made, setup(), world("a"))
    torch.testing.assert_close(vectors(outcome)[-1], vectors(stayed)[0])


class Interrupted(Simulation):
    """A run that is interrupted after the coordinator was replaced, before a member has
    reconnected.
    """

    def _replace_coordinator(self) -> None:
        super()._replace_coordinator()
        self.coordinator.stop("interrupted")


@pytest.mark.parametrize(
    "strategy", ["all-reduce", "local-sgd(2)", "parameter-server()", "asynchronous(2)"]
)
def test_an_interruption_waits_for_members_to_reconnect_and_saves_their_state(
    strategy: str,
) -> None:
    faults = [Fault("", UNDER_WAY_S, 0.5, kind="coordinator")]
    made = job(strategy=strategy, until={"epochs": 40.0})
    with torch.random.fork_rng(devices=[]):
        simulation = Interrupted(made, setup(), world(), faults)
        outcome = simulation.run(60.0)
    run = simulation.coordinator.run
    assert run.is_done, "it hangs"
    assert (run.failure, run.stop_reason) == ("", "interrupted")
    assert outcome.checkpoints[-1].meta["round"] == run.progress.ledger.committed > 0


@pytest.mark.parametrize("victim", ["a", "b", "c"])
def test_an_interruption_after_a_death_ends_without_the_last_rounds(
    victim: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = Coordinator.handle_loss

    def interrupted(mine: Coordinator, name: str, reason: str, now_s: float) -> None:
        lost(mine, name, reason, now_s)
        mine.stop("interrupted")

    monkeypatch.setattr(Coordinator, "handle_loss", interrupted)
    made = job(strategy="asynchronous(2)", until={"epochs": 40.0})
    with torch.random.fork_rng(devices=[]):
        simulation = Simulation(made, setup(), world(), [Fault(victim, UNDER_WAY_S)])
        simulation.run(60.0)
    run = simulation.coordinator.run
    assert run.is_done, "it hangs"
    assert run.results.last_saved_round >= run.progress.ledger.committed > 0
