"""Steps are measured on a copy of the task, links by real transfers."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from coterie.cluster.transport.control.messages import ProbeSteps, StepProfile
from coterie.rounds.agents.profiling import speed
from coterie.rounds.agents.profiling.speed import (
    MAX_STEPS,
    MIN_STEPS,
    fitting_fraction,
    probe_steps,
)
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.rounds.agents.conftest import run_on_virtual_clock
from tests.support.profiled_learner import PAIRS, learner

A_S, C_S = 0.5, 0.25  # seconds of a step, and of each of its samples


def probe(mine: ModelLearner, sizes: tuple[int, ...], seconds: float) -> StepProfile:
    probed = run_on_virtual_clock(
        probe_steps(mine, ProbeSteps(batch_sizes=sizes, seconds=seconds)),
        lambda b: A_S + C_S * sum(b),
    )
    assert isinstance(probed, StepProfile)
    return probed


def test_each_step_is_timed_by_itself_and_the_warm_up_is_not() -> None:
    probed = probe(learner(), (2, 16), seconds=20.0)
    assert set(probed.timings) == {(2, A_S + C_S * 2), (16, A_S + C_S * 16)}


@pytest.mark.parametrize(("seconds", "num"), [(0.0, MIN_STEPS), (1e9, MAX_STEPS)])
def test_the_number_of_steps_is_bounded(seconds: float, num: int) -> None:
    assert len(probe(learner(), (4,), seconds).timings) == num


def test_long_steps_are_timed_on_small_batches() -> None:
    assert probe(learner(), (2, 64), seconds=0.6).timings == ((2, 1.0), (8, 2.5))


def test_one_slow_small_step_is_not_mistaken_for_overhead():
    delays_s = [0.25, 0.125]  # of the warm-up and the first timed step
    probed = run_on_virtual_clock(
        probe_steps(learner(), ProbeSteps(batch_sizes=(2, 64), seconds=0.6)),
        lambda b: sum(b) / 8 + (delays_s.pop(0) if b and delays_s else 0),
    )
    assert probed.timings[0] == (2, 0.25)


def test_a_long_step_is_not_repeated_if_it_fits_the_small_one() -> None:
    computed = []
    run_on_virtual_clock(
        probe_steps(learner(), ProbeSteps(batch_sizes=(2, 64), seconds=0.6)),
        lambda b: computed.extend(b) or A_S + C_S * sum(b),
    )
    assert computed == [2, 2, 8]  # the first is the warm-up


def test_a_slow_task_with_micro_batches_is_timed_on_one_warm_sample() -> None:
    mine, computed = learner(), []
    mine.accumulating_task = mine.task
    probed = run_on_virtual_clock(
        probe_steps(mine, ProbeSteps(batch_sizes=(2, 8), seconds=0.6)),
        lambda b: computed.extend(b) or (4.0 if computed[1:] else 9.0) * sum(b) or 0.5,
    )
    assert (sum(computed), probed.timings) == (2, ((1, 4.5), (2, 8.5)))


def test_a_long_step_that_is_slow_for_once_does_not_count() -> None:
    delays_s = iter([0.0, 0.0, 0.0, 3.0])  # of the warm-up, the optimizer's first step, both steps
    probed = run_on_virtual_clock(
        probe_steps(learner(), ProbeSteps(batch_sizes=(2, 64), seconds=0.6)),
        lambda b: A_S + C_S * sum(b) + next(delays_s, 0.0),
    )
    assert probed.timings == ((2, 1.0), (8, 2.5))


@pytest.mark.parametrize(
    ("num_computed", "timings"),
    [(3, ((2, 1.0),)), (4, ((2, 1.0), (8, 2.5)))],
)
def test_a_slow_device_for_which_others_wait_starts_no_further_step(num_computed, timings):
    computed = []  # the warm-up and the optimizer's first step, then the timed steps

    def is_awaited():
        return len(computed) >= num_computed

    order = ProbeSteps(batch_sizes=(2, 64), seconds=0.6)
    probed = run_on_virtual_clock(
        probe_steps(learner(), order, is_awaited=is_awaited),
        lambda b: computed.append(b) or A_S + C_S * sum(b),
    )
    assert (len(computed), probed.timings) == (num_computed, timings)
    assert probed.bytes_per_sample >= probe(learner(), (2, 64), 0.6).bytes_per_sample


def probe_after_cold_pass(sample_s, is_awaited):
    delays_s = iter([60.0])
    order = ProbeSteps(batch_sizes=(2, 64), seconds=0.6)
    return run_on_virtual_clock(
        probe_steps(learner(), order, is_awaited=lambda: is_awaited),
        lambda b: sample_s * sum(b) + next(delays_s, 0.0),
    )


def test_a_probe_that_is_cut_short_reports_a_warm_step():
    assert probe_after_cold_pass(1 / 8, is_awaited=True).timings == ((2, 0.25),)


def test_a_fast_device_with_a_slow_first_pass_is_timed_on_the_whole_batch():
    assert probe_after_cold_pass(1 / 1024, is_awaited=False).timings[-1] == (64, 1 / 16)


def test_a_useless_device_extrapolates_the_beginning_of_its_warm_step(monkeypatch):
    monkeypatch.setattr(speed, "MAX_AWAITED_S", -1.0)
    ((_, step_s),) = probe_after_cold_pass(1.0, is_awaited=True).timings
    assert 2.0 < step_s < 60.0


def test_a_cold_large_step_that_cannot_be_repeated_is_not_reported():
    sizes = []
    order = ProbeSteps(batch_sizes=(2, 64), seconds=0.6)
    probed = run_on_virtual_clock(
        probe_steps(learner(), order, is_awaited=lambda: 8 in sizes),
        lambda b: sizes.extend(b) or (5.0 if 8 in b else 0.5),
    )
    assert probed.timings == ((2, 0.5),)


@pytest.mark.parametrize("last", ["forward", "backward"])
def test_a_slow_device_for_which_others_wait_gives_up_its_long_step(last):
    seen = []  # the passes of the large batch that have begun or ended

    class Watched(nn.Sequential):
        def forward(self, inputs):
            outputs = self[0](inputs)
            if len(inputs) == 8:
                seen.append("forward")
                outputs.register_hook(lambda _: seen.append("backward ended"))
            outputs = self[1](outputs)
            if len(inputs) == 8:
                outputs.register_hook(lambda _: seen.append("backward"))
            return outputs

    task = Supervised("t", lambda: Watched(nn.Linear(8, 4), nn.ReLU()), PAIRS, PAIRS)
    mine = ModelLearner(LearnerSetup(task, torch.optim.Adam))
    order = ProbeSteps(batch_sizes=(2, 64), seconds=0.6)
    probed = run_on_virtual_clock(
        probe_steps(mine, order, is_awaited=lambda: last in seen), lambda b: A_S + C_S * sum(b)
    )
    assert (seen[-1], probed.timings) == (last, ((2, 1.0),))


def test_frozen_weights_need_no_gradient_and_are_named_by_a_digest() -> None:
    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(8, 2**15).requires_grad_(False), nn.Linear(2**15, 2))

    mine = ModelLearner(LearnerSetup(Supervised("t", model, PAIRS, PAIRS), torch.optim.Adam))
    probed = probe(mine, (2,), seconds=0.0)
    assert probed.frozen_bytes == 4 * 9 * 2**15
    assert probed.fixed_bytes == probed.frozen_bytes + 4 * 4 * (2 * 2**15 + 2)
    assert probed.frozen_digest != probe(learner(), (2,), seconds=0.0).frozen_digest == ""


def test_probing_leaves_the_member_as_it_was() -> None:
    mine = learner()
    before, random_before = mine.weights(), torch.get_rng_state()
    probe(mine, (2, 8), seconds=1.0)
    assert all(torch.equal(before[name], value) for name, value in mine.weights().items())
    assert torch.equal(torch.get_rng_state(), random_before)
    assert mine.num_steps == 0
    assert mine.optimizer.state_dict()["state"] == {}


def test_bytes_are_those_of_the_parameters_and_of_what_each_sample_saves() -> None:
    probed = probe(learner(), (2, 16), seconds=0.0)
    assert probed.fixed_bytes == 4 * 4 * (8 * 4 + 4)
    inputs, outputs, log_softmax, target = 8 * 4, 4 * 4, 4 * 4, 8
    assert probed.bytes_per_sample == inputs + outputs + log_softmax + target


@pytest.mark.slow
def test_the_part_of_a_batch_that_fits_follows_from_shapes() -> None:
    fitting = fitting_fraction(learner(), batch=10_000, free_bytes=400_000)
    assert 0.1 < fitting < 0.5
    assert fitting_fraction(learner(), batch=10_000, free_bytes=1e9) == 0, "it should have fitted"


def test_a_probe_awaits_received_samples_outside_of_its_clock():
    mine, awaited = learner(), []
    mine.inputs.await_samples = awaited.append
    probe(mine, (2, 16), seconds=20.0)
    assert {len(indices) for indices in awaited} == {2, 16}
