"""Timed rounds encode and take their outer step on a GPU, with the results of a CPU."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.timed_messages import QueuedLease
from coterie.engines.simulation.faults import Fault
from coterie.errors import UserCodeError
from coterie.rounds.agents.group import timed_update
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.queued_steps import next_order
from coterie.rounds.agents.runtime.executor import AgentEffectExecutor
from coterie.runs.log.audit import audit
from coterie.sync.parser import parse
from coterie.training.learner import ModelLearner
from tests.support import timed_rounds
from tests.support.emulated_cuda import CARDS
from tests.support.scripted_steps import ScriptedTask
from tests.support.simulate import simulate
from tests.support.simulated_jobs import job, setup, supervised, world
from tests.support.timed_updates import (
    INT4,
    STRATEGIES,
    finish_all,
    members_on,
    run_round,
    start_all,
    step,
)

FUSED_ADAM = partial(torch.optim.Adam, fused=True)
STRATEGY = "chain(Timed(3, batch=8), Reduce(), Outer(1.0, 0.5, nesterov=True))"


def final_states(device):
    task = supervised(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)))
    given = job(strategy=STRATEGY, until={"epochs": 3}, agents={"use_all": True})
    learner = setup(partial(torch.optim.SGD, lr=0.1), task=task, device=device)
    result = simulate(given, learner, world("ab", latency_s=0.02))
    assert audit(result.events).is_exact
    assert result.summary["epochs"] == 3
    return [worker.learner.model.state_dict() for worker in result.workers.values()]


def test_a_model_with_batch_norm_learns_what_it_learns_on_the_cpu(gpu):
    gpu.configure(no_float64=True)
    expected, _ = final_states("cpu")
    assert expected["0.num_batches_tracked"] > 3
    for state in final_states("cuda"):
        assert not any(values.is_cpu for values in state.values())
        torch.testing.assert_close({name: each.cpu() for name, each in state.items()}, expected)


@pytest.mark.parametrize("num", [3, 2])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_cpus_and_gpus_keep_identical_global_parameters(gpu, monkeypatch, strategy, num):
    monkeypatch.setattr(timed_update, "CPU_SLAB", 2048)
    members = members_on(["cuda", "cpu", "cuda"][:num], strategy)
    for seed in range(2):
        run_round(members, seed)
    assert members[0].global_params().is_cuda
    assert len({member.digest() for member in members}) == 1
    members[0].close_queue()
    assert torch.equal(members[0].global_params(), members[1].global_params())


@pytest.mark.parametrize("num", [4, pytest.param(16, marks=pytest.mark.slow)])
def test_only_packets_cross_to_the_host_and_the_work_does_not_grow_with_the_group(gpu, num):
    members = members_on(["cuda"] + ["cpu"] * (num - 1), width=64, depth=40)
    run_round(members, 0)
    step(members, 1)
    with gpu.count() as counts:
        received_bytes = finish_all(members, start_all(members))
    packet_bytes = parse(INT4).num_bytes(members[0].layout)
    assert counts.to_host_bytes < 1.02 * (1 + 1 / num) * packet_bytes
    assert max(counts.to_device_bytes, received_bytes) < 2.04 * packet_bytes
    assert counts.waits <= 5, counts.places
    assert counts.launches < 150


def test_a_gpu_without_spare_memory_keeps_the_vectors_in_main_memory(gpu):
    gpu.configure(mib=16)
    members = members_on(["cuda", "cpu"], width=256)
    run_round(members, 0)
    assert members[0].global_params().is_cpu
    assert members[0].digest() == members[1].digest()


def test_a_step_that_runs_out_of_memory_takes_that_of_the_vectors(gpu):
    gpu.configure(mib=64)
    members = members_on(["cuda", "cpu"], width=256)
    step(members, 0)
    updates = start_all(members)
    assert members[0].global_params().is_cuda
    ballast = torch.empty(torch.cuda.mem_get_info()[0] - 4096, dtype=torch.uint8, device="cuda")
    members[0].learner.step(range(8))
    del ballast
    assert members[0].learner.batch_parts.max_samples is None
    finish_all(members, updates)
    run_round(members, 1)
    assert members[0].global_params().is_cpu
    assert members[0].digest() == members[1].digest()


@pytest.mark.parametrize("num_successes", range(7))
def test_an_exchange_that_runs_out_of_memory_continues_on_the_cpu(gpu, monkeypatch, num_successes):
    monkeypatch.setattr(timed_update, "GPU_SLAB", 4096)
    kind = type(parse(INT4).codec)
    decode, calls = kind.decode, iter(range(100))

    def failing(codec, packet, like, ctx):
        if like.is_cuda and next(calls) == num_successes:
            raise torch.OutOfMemoryError
        return decode(codec, packet, like, ctx)

    monkeypatch.setattr(kind, "decode", failing)
    members, expected = members_on(["cuda", "cpu", "cpu"]), members_on(["cpu"] * 3)
    for seed in range(2):
        run_round(members, seed)
        run_round(expected, seed)
    assert torch.equal(members[0].global_params(), expected[0].global_params())


@pytest.mark.slow
def test_agents_on_gpus_save_evaluate_and_admit_a_newcomer(gpu):
    given = timed_rounds.timed_job(strategy=INT4, until={"epochs": 2}, checkpoint_every_s=2.0)
    expected, result = (
        simulate(given, timed_rounds.counting(device=d), timed_rounds.world(), [Fault("c", 4, 0.5)])
        for d in ("cpu", "cuda")
    )
    assert audit(result.events).is_exact
    assert len({worker.digest() for worker in result.workers.values()}) == 1
    assert result.summary["metrics"] == pytest.approx(expected.summary["metrics"], rel=0.05)


def on_gpus(task, strategy="chain(Timed(8, batch=4, scaled=True), Reduce(), Outer(1.0))"):
    given = job(strategy=strategy, until={"epochs": 8}, agents={"use_all": True})
    learner = setup(FUSED_ADAM, task=task, device="cuda")
    return simulate(given, learner, world("ab", latency_s=0.02))


@pytest.mark.parametrize(("card", "precision"), [("T4", "float16"), ("4090", "bfloat16")])
def test_a_steady_local_step_never_stalls_the_gpu(gpu, card, precision):
    gpu.configure(**CARDS[card])
    task = ScriptedTask(precision=precision)
    member = GroupMember("a", ModelLearner(setup(FUSED_ADAM, task=task, device="cuda")))
    member.learner.is_judged = True
    queue = member.open_queue("queue", INT4)
    for number in range(15):
        spans = ((4 * number, 4 * number + 4),)
        keys = {"data_epoch": 0, "batch": 2, "first_step": 0, "last_step": 0}
        queue.add(QueuedLease(queue="queue", number=number, spans=spans, **keys))
    client = SimpleNamespace(inbox=Inbox(), send=lambda message: None)
    execute = AgentEffectExecutor("a", client, None, rest_s=lambda busy_s: 0.0)
    steps, answer = next_order(member), None

    def take_steps(num_taken):
        nonlocal answer
        while len(queue.taken) < num_taken:
            answer = execute(steps.send(answer))

    take_steps(12)
    member.learner.gradient_check.is_opposed = True  # Some of the next steps check their gradient.
    num_passes = task.num_passes
    with gpu.count() as counts:
        take_steps(28)
    assert task.num_passes - num_passes == 16 + 2
    assert counts.waits <= 16, counts.places
    assert counts.stalls == 0, counts.places


def test_a_late_gradient_check_gives_the_slope_of_the_cpu(gpu):
    slopes = []
    for device in ("cpu", "cuda"):
        learner = ModelLearner(setup(task=ScriptedTask(), device=device))
        learner.is_judged = True
        for _ in range(2):
            learner.start_step(range(8)).wait()
        slopes.append((learner.gradient_check.slopes, learner.vector()))
    assert len(slopes[0][0]) == 2
    torch.testing.assert_close(*slopes, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("next_pass", [1.0, UserCodeError("NaN weights")])
def test_a_late_loss_that_is_not_finite_reaches_no_peer(gpu, monkeypatch, next_pass):
    start_step, spoiled = ModelLearner.start_step, []

    def start(learner, *arguments):
        task = learner.task
        if not spoiled and learner.num_steps > 20:
            spoiled.append(learner)
            task.factors[task.num_passes + 1] = math.nan
        elif spoiled == [learner]:
            spoiled.append(learner)
            task.factors[task.num_passes + 1] = next_pass
        return start_step(learner, *arguments)

    monkeypatch.setattr(ModelLearner, "start_step", start)
    result = on_gpus(ScriptedTask())
    assert "The loss is nan at step" in str(result.events)
    assert "NaN weights" not in str(result.events)
    assert audit(result.events).is_exact
    assert result.summary["epochs"] == 8
    assert len({worker.digest() for worker in result.workers.values()}) == 1
    for worker in result.workers.values():
        states = worker.learner.optimizer.state.values()
        assert worker.learner.vector().isfinite().all()
        assert all(state["exp_avg"].isfinite().all() for state in states)


@pytest.mark.parametrize("strategy", STRATEGIES[:2])
def test_an_exchange_does_not_wait_for_queued_steps(gpu, strategy):
    members = members_on(["cuda", "cpu"], strategy)
    run_round(members, 0)
    updates = start_all(members)
    gpu.configure(hollow=True)
    matrix = torch.empty(16384, 16384, device="cuda")
    matrix @ matrix
    gpu.configure(hollow=False)
    step_ended = torch.cuda.current_stream().record_event()
    finish_all(members, updates, commits=False)
    assert not step_ended.query()
