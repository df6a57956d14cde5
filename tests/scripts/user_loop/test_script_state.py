"""A script's own state equals that of a plain run after a failure, a late start and a resume."""

import itertools
import math
from collections import deque
from dataclasses import dataclass
from functools import partial
from itertools import chain, pairwise
from queue import Queue

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

from coterie.cluster.transport.control.messages import SendState
from coterie.errors import JobError, TrainingError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.output.script_files import guard_files
from coterie.scripts.user_loop.state.registered_state import RegisteredState
from tests.support.plain_loops import prepared
from tests.support.script_threads import STOP, failure, group, late_start, offer, run_agents, steps


def take_step(model, optimizer, batch, rate=None):
    if rate:
        optimizer.param_groups[0]["lr"] = rate
    optimizer.zero_grad()
    nn.functional.mse_loss(model(batch[0]), batch[1]).backward()
    optimizer.step()


def unregistered(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    shadow, step, best_bias = [p.detach().clone() for p in model.parameters()], 0, math.inf
    for _ in range(num_epochs):
        for batch in loader:
            take_step(model, optimizer, batch, 0.1 / (1 + step))
            ema.update_parameters(model)
            shadow = [
                a.lerp(b.detach(), 0.2) for a, b in zip(shadow, model.parameters(), strict=True)
            ]
            step += 1
            if step == 7:
                _checkpoint = {"best_bias": best_bias}
        best_bias = min(best_bias, model.weight.norm().item())
    return model.state_dict(), ema.state_dict(), shadow, step, best_bias


def registered(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    progress, history = {"rate": 0.1, "step": 0}, []
    me.register_state(progress=progress, history=history)
    for _ in me.epochs(num_epochs):
        for batch in loader:
            progress["step"] += 1
            take_step(model, optimizer, batch, progress["rate"])
            progress["rate"] *= 0.9
        history.append(model.bias.item())
    return model.state_dict(), progress, history


def decayed_by_hand(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    for _ in range(num_epochs):
        for batch in loader:
            take_step(model, optimizer, batch)
        optimizer.param_groups[0]["lr"] *= 0.5
    return model.state_dict()


def scheduled(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    scheduler, step = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), 0
    for _ in me.epochs(num_epochs):
        for batch in loader:
            take_step(model, optimizer, batch)
            step += 1
        scheduler.step()
    return model.state_dict(), step


def enumerated(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    for epoch in range(num_epochs):
        for index, batch in enumerate(loader):
            take_step(model, optimizer, batch, 0.1 / (1 + epoch * len(loader) + index))
    return model.state_dict()


def counted_by_range(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for step in range(4 * num_epochs):
        take_step(model, optimizer, next(batches), 0.1 / (1 + step))
    return model.state_dict()


def with_teacher(me, num_epochs=4, updates_first=False):
    model, optimizer, loader = prepared(me)
    teacher = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5)).requires_grad_(False)
    for _ in range(num_epochs):
        for x, y in loader:
            if updates_first:
                teacher.update_parameters(model)
            take_step(model, optimizer, (x, y + teacher(x)))
            if not updates_first:
                teacher.update_parameters(model)
    return model.state_dict(), teacher.state_dict()


@pytest.mark.parametrize("has_teacher", [True, False])
def test_a_prefetching_loop_restarts_if_a_repeated_step_may_see_a_later_average(has_teacher):
    def train(me):
        model, optimizer, loader = prepared(me)
        teacher = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5)).requires_grad_(False)
        for _ in range(4):
            for batch, _ in pairwise(chain(loader, [None])):
                take_step(model, optimizer, (batch[0], batch[1] + teacher(batch[0])))
                if has_teacher:
                    teacher.update_parameters(model)

    survivor, _ = failure(train, at=5)
    assert ("`teacher`" in str(survivor.restarts)) == has_teacher


@pytest.mark.parametrize(("at", "restarts"), [(6, False), (7, True)])
def test_a_loop_that_has_read_to_its_end_restarts_to_repeat_its_last_step(at, restarts):
    def train(me):
        model, optimizer, loader = prepared(me)
        for _ in range(4):
            for batch, _ in pairwise(chain(loader, [None])):
                take_step(model, optimizer, batch)

    survivor, _ = failure(train, at)
    assert ("has read to its end" in str(survivor.restarts)) == restarts


REWINDABLE = [unregistered, registered, decayed_by_hand, scheduled, with_teacher, enumerated]
SCRIPTS = [*REWINDABLE, counted_by_range]


def assert_as_alone(train, agents):
    for agent in agents:
        assert_close(agent.result, train(SingleAgent()), rtol=0, atol=1e-6)
        assert not agent.warnings + agent.restarts


@pytest.mark.slow
@pytest.mark.parametrize("train", SCRIPTS)
@pytest.mark.parametrize("when", [(1,), (3,), (8,), (8, offer(1, 2))])
def test_a_late_agent_continues_with_the_state_of_the_group(train, when):
    assert_as_alone(train, late_start(train, *when))


@pytest.mark.slow
@pytest.mark.parametrize("train", REWINDABLE)
@pytest.mark.parametrize("at", [0, 1, 8, 15])
def test_an_interrupted_step_counts_once(train, at):
    assert_as_alone(train, failure(train, at))


def test_scripts_restart_if_a_repeated_step_updates_a_teacher_twice():
    for agent in failure(partial(with_teacher, updates_first=True), 9):
        assert ["twice in `teacher`" in text for text in agent.restarts] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [float, torch.tensor, int])
@pytest.mark.parametrize("updates_first", [True, False])
def test_the_loss_of_a_repeated_step_sees_the_numbers_of_its_first_attempt(kind, updates_first):
    def train(me):
        model, optimizer, loader = prepared(me)
        running, logged = {"baseline": kind(1.0)}, {"total": 0.0, "step": 0}
        me.register_state(running=running, logged=logged)
        for _ in me.epochs(4):
            for x, y in loader:
                if updates_first:
                    running["baseline"] = running["baseline"] + kind(2.0)
                optimizer.zero_grad()
                nn.functional.mse_loss(model(x), y + 0.1 * running["baseline"]).backward()
                logged["total"] += model.bias.item()
                logged["step"] += 1
                optimizer.step()
                if not updates_first:
                    running["baseline"] = running["baseline"] + kind(2.0)
        return model.state_dict()

    assert_as_alone(train, failure(train, 9))


def resume(train, at):
    save = SendState(group_version=1, ticket=at, includes_model=True)
    (first,) = run_agents(train, {"a": [group(1, "a"), *steps(1, 0, at, {"a": 8}), save]})
    rest = steps(1, at, 16, {"a": 8})[at % 4 == 0 :]
    orders = [group(1, "a"), offer(1, at // 4), *rest, offer(1, 4), STOP]
    return run_agents(train, {"a": orders}, first.checkpoint)


def in_two_stages(me, num_first=2, plain_stage=0, save=lambda model: None):
    model, optimizer, loader = prepared(me)

    def train_epoch(factor):
        for x, y in loader:
            take_step(model, optimizer, (x, factor * y))

    for epoch in (range if plain_stage == 1 else me.epochs)(num_first):
        train_epoch(1)
        if epoch >= 1:
            break
    save(model)
    for epoch in (range if plain_stage == 2 else me.epochs)(2):
        train_epoch(2 + epoch)
    return model.state_dict()


TWO_STAGES = {
    "whole": in_two_stages,
    "left early": partial(in_two_stages, num_first=9),
    "after a plain loop": partial(in_two_stages, plain_stage=1),
    "before a plain loop": partial(in_two_stages, plain_stage=2),
}


@pytest.mark.slow
@pytest.mark.parametrize("stages", TWO_STAGES)
@pytest.mark.parametrize("at", [3, 9, 12, 13])
def test_a_late_agent_continues_in_the_loop_that_the_group_has_reached(stages, at):
    assert_as_alone(TWO_STAGES[stages], late_start(TWO_STAGES[stages], at))


@pytest.mark.slow
@pytest.mark.parametrize("stages", TWO_STAGES)
@pytest.mark.parametrize("at", [9, 12, 13])
def test_a_run_that_resumes_in_its_second_stage_keeps_the_files_of_the_first(stages, at, tmp_path):
    contents = Queue()
    note = contents.put  # The script's own containers would be restored.

    def train(me):
        def save(model):
            with guard_files(me._files):
                torch.save(model.state_dict(), tmp_path / "torch")
            me.save(tmp_path / "coterie")
            note([path.read_bytes() for path in sorted(tmp_path.iterdir())])

        return TWO_STAGES[stages](me, save=save)

    assert_as_alone(TWO_STAGES[stages], resume(train, at))
    before, after = contents.queue
    assert before == after


def test_a_resume_with_fewer_epochs_than_were_finished_is_reported():
    def train(me, num_epochs):
        model, optimizer, loader = prepared(me)
        for _ in me.epochs(num_epochs):
            for batch in loader:
                take_step(model, optimizer, batch)

    save = SendState(group_version=1, ticket=8, includes_model=True)
    orders = [group(1, "a"), *steps(1, 0, 8, {"a": 8}), offer(1, 2), save]
    (first,) = run_agents(partial(train, num_epochs=2), {"a": orders})
    rest = {"a": [group(1, "a"), offer(1, 2), STOP]}
    with pytest.raises(TrainingError, match="do not lower the number of epochs"):
        run_agents(partial(train, num_epochs=1), rest, first.checkpoint)


@pytest.mark.parametrize("first_epoch", [1, 3])
def test_a_script_that_also_resumes_by_itself_stops_instead_of_losing_epochs(first_epoch):
    read_first_epoch = iter([0, first_epoch]).__next__

    def train(me):
        model, optimizer, loader = prepared(me)
        for _epoch in range(read_first_epoch(), 8):
            for batch in loader:
                take_step(model, optimizer, batch)

    with pytest.raises(JobError, match="loop over `_epoch` is already past 2"):
        resume(train, 10)


def test_a_schedule_that_cannot_be_restored_stops_the_script():
    def train(me):
        model, optimizer, loader = prepared(me)
        rates = itertools.count(0.1, -0.005)
        for _ in me.epochs(4):
            for batch in loader:
                take_step(model, optimizer, batch, next(rates))

    with pytest.raises(JobError, match="cannot restore `rates`"):
        resume(train, 10)


@pytest.mark.parametrize("when", [(6,), (8,), (8, offer(1, 2))])
def test_a_loop_that_prefetches_keeps_its_count(when):
    def train(me):
        model, optimizer, loader = prepared(me)
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        batch, step, seen = next(batches), 0, []
        while step < 16:
            current, batch = batch, next(batches)
            take_step(model, optimizer, current)
            step += 1
            seen.append((step, model.bias.item()))
        return seen[-6:]

    first, late = late_start(train, *when)
    assert late.result == first.result


def test_scripts_restart_if_a_loop_index_cannot_go_back():
    survivor, _ = failure(counted_by_range, 9)
    assert {*survivor.restarts} == {"An interrupted step would count twice in `step`."}


@pytest.mark.slow
@pytest.mark.parametrize("train", SCRIPTS)
@pytest.mark.parametrize(("at", "ending"), [(6, []), (8, [offer(1, 2)])], ids=["stopped", "ended"])
def test_a_resumed_script_continues_with_its_state(train, at, ending):
    save = SendState(group_version=1, ticket=at, includes_model=True)
    orders = [group(1, "a"), *steps(1, 0, at, {"a": 8}), *ending, save]
    (first,) = run_agents(partial(train, num_epochs=2), {"a": orders})
    rest = [group(1, "a"), offer(1, at // 4), *steps(1, at, 16, {"a": 8}), offer(1, 4), STOP]
    assert_as_alone(train, run_agents(train, {"a": rest}, first.checkpoint))


def evaluated(me):
    model, optimizer, loader = prepared(me)
    history = []
    for _ in range(4):
        for index, batch in enumerate(loader):
            take_step(model, optimizer, [each / (1 + index) for each in batch])
        history.append(me.agree(me.is_first and model.bias.item()))
    return history


def test_a_resumed_script_receives_the_agreed_values_of_finished_epochs():
    save = SendState(group_version=1, ticket=9, includes_model=True)
    (first,) = run_agents(evaluated, {"a": [group(1, "a"), *steps(1, 0, 9, {"a": 8}), save]})
    rest = [group(1, "a"), offer(1, 2), *steps(1, 9, 16, {"a": 8}), offer(1, 4), STOP]
    (resumed,) = run_agents(evaluated, {"a": rest}, first.checkpoint)
    assert resumed.result[:2] == pytest.approx(evaluated(SingleAgent())[:2])


def test_a_late_agent_does_not_overwrite_state_that_nobody_registered(tmp_path):
    def train(me):
        model, optimizer, loader = prepared(me)
        keys = []
        for _ in me.epochs(4):
            for batch in loader:
                take_step(model, optimizer, batch)
                keys.append(me.agree(0))
        (tmp_path / me.name).write_text("saved by an agent that took every step")
        with me.running():
            torch.save(keys, tmp_path / me.name)
        return keys

    first, late = late_start(train, 10)
    assert len(torch.load(tmp_path / "a")) == 16
    assert (tmp_path / "b").read_text().startswith("saved by an agent")
    assert late.result[-6:] == first.result[-6:]


def test_a_script_that_stops_while_it_catches_up_is_an_error():
    orders = [group(1, "a"), *steps(1, 9, 10, {"a": 8})]
    with pytest.raises(TrainingError, match="ended while it passed over epochs"):
        run_agents(partial(decayed_by_hand, num_epochs=1), {"a": orders})


def test_nested_objects_are_restored_in_place():
    @dataclass
    class Queue:
        keys: torch.Tensor
        sizes: tuple

    source, target, keys = RegisteredState(), RegisteredState(), torch.zeros(2)
    source.add({"queue": Queue(torch.ones(2), (1, 2))})
    target.add({"queue": (queue := Queue(keys, ()))})
    target.load_state_dict(source.state_dict())
    assert (keys.tolist(), queue.sizes) == ([1, 1], (1, 2))


@pytest.mark.parametrize(
    ("value", "text"), [(0, "Keep numbers in a dict"), ([{1}], "builtins.set")]
)
def test_state_that_cannot_be_restored_is_refused(value, text):
    with pytest.raises(JobError, match=text):
        SingleAgent().register_state(step=value)


@pytest.mark.slow
@pytest.mark.parametrize(
    "odd",
    [
        torch.zeros(0, 3),
        torch.zeros(1).expand(10**6, 10**6),
        torch.zeros(3, dtype=torch.uint32),
        torch.full((3,), math.nan, dtype=torch.bfloat16),
        np.array(1.0),
        np.array(["text"]),
    ],
    ids=["empty", "expanded", "unsigned", "nan", "scalar", "text"],
)
def test_unusual_arrays_that_do_not_change_are_no_obstacle(odd):
    def train(me):
        model, optimizer, loader = prepared(me)
        constant = odd
        for _ in me.epochs(4):
            for batch in loader:
                take_step(model, optimizer, batch, 0.1 / (1 + constant.ndim))

    assert not any(each.warnings for each in late_start(train, 10))


@pytest.mark.parametrize("start", [late_start, resume])
def test_flags_strings_and_lists_are_restored(start):
    def train(me):
        model, optimizer, loader = prepared(me)
        is_warm, phase, scales, pool, recent = False, "first", [1.0, 1.0], [], deque(maxlen=3)
        is_verbose, title, sizes = False, me.name, [3, 1]
        for epoch in me.epochs(4):
            for batch in loader:
                is_odd, line = epoch % 2 == 1, f"{title} {sizes} {epoch}"
                take_step(model, optimizer, [x * scales[is_warm] / len(phase) for x in batch])
                recent.append(is_verbose and is_odd and line)
            if epoch == 0:
                is_warm, phase, scales[1] = True, "later", 0.5
                pool.append("replayed")
        return model.state_dict(), is_warm, len(phase), scales, len(pool), len(recent)

    assert_as_alone(train, start(train, 10))


def test_resumed_and_late_rollouts_keep_their_counters():
    def train(me):
        model = nn.Linear(1, 1)
        numbers = []
        for number, _ in me.rollouts(model, torch.optim.SGD(model.parameters()), 2, 8):
            numbers.append(number)
        return numbers

    def rollout(number):
        offered, block = steps(1, number, number + 1, {"a": 8}, per_epoch=1)
        local = {"strategy": "chain(Every(1), Reduce(), Outer(1.0))", "grid": 0}
        return [offered, block.model_copy(update=local)]

    save = SendState(group_version=1, ticket=1, includes_model=True)
    (first,) = run_agents(train, {"a": [group(1, "a"), *rollout(0), save]})
    orders = [group(1, "a"), *rollout(1), offer(1, 2), STOP]
    (resumed,) = run_agents(train, {"a": orders}, first.checkpoint)
    assert (resumed.result, resumed.warnings) == ([0, 1], [])
    rest = [group(2, "ab"), offer(2, 1), STOP]
    first, late = run_agents(train, {"a": [group(1, "a"), *rollout(0), *rest], "b": rest})
    assert (late.result, late.warnings) == (first.result, [])


@pytest.mark.slow
@pytest.mark.parametrize("value", [1.0, 2.0])
def test_a_script_that_resumes_with_other_base_weights_is_warned(value):
    def train(me, value):
        model = nn.Linear(1, 1)
        model.table = torch.tensor([value])
        loader = torch.utils.data.DataLoader([(torch.ones(1), torch.ones(1))] * 32, 8)
        model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters()), loader)
        for batch in loader:
            take_step(model, optimizer, batch)

    save = SendState(group_version=1, ticket=2, includes_model=True)
    orders = [group(1, "a"), *steps(1, 0, 2, {"a": 8}), save]
    (first,) = run_agents(partial(train, value=1.0), {"a": orders})
    rest = [group(1, "a"), offer(1, 0), *steps(1, 2, 4, {"a": 8}), offer(1, 1), STOP]
    (second,) = run_agents(partial(train, value=value), {"a": rest}, first.checkpoint)
    texts = [getattr(each, "text", "") for each in second.sent]
    assert any("values of table" in text for text in texts) == (value != 1.0)


@pytest.mark.parametrize("start", [late_start, resume])
def test_tensors_and_arrays_are_restored(start):
    def train(me):
        model, optimizer, loader = prepared(me)
        center, counts, queue, memory = torch.zeros(3), np.zeros(4), torch.zeros(300, 300), None
        scales, table, kept = torch.ones(2), np.arange(6).reshape(2, 3).T, torch.zeros(2)
        me.register_state(kept=kept)
        for _ in me.epochs(4):
            for batch in loader:
                inputs = batch[0] * scales[0] + table[0, 0] + center.sum() + counts[0]
                take_step(model, optimizer, [inputs + kept[0] + queue[0, 0], batch[1]])
                center = 0.9 * center + 0.01 * model.bias.item()
                counts[1] += 1
                queue.data[150:] += 0.5
                kept += 0.01
                memory = center if memory is None else memory + center
        return model.state_dict(), center, counts, queue, memory, kept

    assert_as_alone(train, start(train, 10))
