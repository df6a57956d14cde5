"""Timed rounds encode and take their outer step on a GPU, with the results of a CPU."""

from functools import partial

import pytest
import torch
from torch import nn

from coterie.agents.group import timed_update
from coterie.engines.simulation.faults import Fault
from coterie.runs.log.audit import audit
from coterie.sync.parser import parse
from tests.support import timed_rounds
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
    assert counts.waits <= 4, counts.places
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
