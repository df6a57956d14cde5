"""The variables of a loop equal those of plain Python after every kind of recovery."""

import copy
import itertools
import math
import runpy
from collections import deque, namedtuple
from functools import partial

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.testing import assert_close

from coterie.cluster.transport.control.messages import ChangedVariables, ScriptOutput, SendState
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import state_file
from tests.support.plain_loops import X, prepared
from tests.support.script_threads import (
    STOP,
    ThreadAgent,
    failure,
    group,
    late_start,
    offer,
    run_agents,
    steps,
)

Row = namedtuple("Row", "epoch size")


class Meter:
    def __init__(self):
        self.total, self.count = 0.0, 0

    def update(self, value):
        self.total += value
        self.count += 1


def update(model, optimizer, x, y):
    optimizer.zero_grad()
    mse_loss(model(x), y).backward()
    optimizer.step()


def with_totals(me, num_epochs=4, plain=False):
    model, optimizer, loader = prepared(me)
    history, lowest, kept, smooth, recent, step = [], math.inf, None, 0.0, deque(maxlen=3), 0
    shadow = torch.zeros(1, 3, dtype=torch.float64)
    for epoch in (range if plain else me.epochs)(num_epochs):
        meter, total, sizes = Meter(), torch.zeros((), dtype=torch.float64), []
        for x, y in loader:
            step += 1
            size = model.weight.norm().item()
            meter.update(size)
            total += size
            sizes.append(size)
            update(model, optimizer, x, y / (1 + step))
            smooth = 0.9 * smooth + size
            shadow.lerp_(model.weight.detach(), 0.3)
            recent.append(step + min(1, len(x), y.size(0)))  # Sizes are not samples.
        history += [{"mean": meter.total / meter.count, "total": total}, Row(epoch, sum(sizes))]
        history.append(shadow.sum().item())
        if epoch + size < lowest:
            lowest, kept = epoch + size, copy.deepcopy(model.state_dict())
    history = history[::-1]
    return model.state_dict(), history, lowest, kept, smooth, shadow, list(recent), step


def two_steps_in_a_turn(me, num_epochs=4):
    model, optimizer, loader = prepared(me)
    batches, turns = itertools.chain.from_iterable(itertools.repeat(loader)), []
    for step in range(2 * num_epochs):
        x, y = next(batches)
        update(model, optimizer, x, y / (1 + step))
        x, y = next(batches)
        update(model, optimizer, x, -y)
        turns.append(step)
    return model.state_dict(), turns


def checkpoint(train, at, *before, **fields):
    save = SendState(group_version=1, ticket=at, includes_model=True, **fields)
    orders = [group(1, "a"), *steps(1, 0, at, {"a": 8}), *before, save]
    return run_agents(train, {"a": orders + [STOP] * bool(fields)})[0].checkpoint


def resume(train, at, files=None, kind=ThreadAgent):
    rest = steps(1, at, 16, {"a": 8})[at % 4 == 0 :]
    orders = [group(1, "a"), offer(1, at // 4), *rest, offer(1, 4), STOP]
    return run_agents(train, {"a": orders}, files or checkpoint(train, at), kind)


def extend(train, at):
    return resume(train, 8, checkpoint(partial(train, num_epochs=2), 8, offer(1, 2)))


def assert_as_alone(train, agents):
    for agent in agents:
        assert_close(agent.result, train(SingleAgent()), rtol=0, atol=1e-6)
        assert not agent.warnings + agent.restarts


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize(
    ("recover", "at"),
    [(resume, 8), (resume, 10), (late_start, 10), (failure, 8), (failure, 11), (extend, 8)],
)
def test_totals_lists_averages_and_meters_count_each_step_once(recover, at, plain):
    train = partial(with_totals, plain=plain)
    assert_as_alone(train, recover(train, at))


@pytest.mark.slow
@pytest.mark.parametrize("at", [9, 10])
def test_a_range_with_several_steps_in_a_turn_continues(at):
    assert_as_alone(two_steps_in_a_turn, resume(two_steps_in_a_turn, at))


def logging_epochs(log, me, stages=(4,)):
    model, optimizer, loader = prepared(me)
    counts = []
    for num_epochs in stages:
        for epoch in range(num_epochs):
            me.print(f"begin {epoch}")
            count = 0
            for phase in ("train", "validate"):
                for x, y in loader if phase == "train" else ():
                    update(model, optimizer, x, y)
                    count += 1
            counts.append(count)
            me.print(f"end {epoch}")
            with log.open("a") as file:
                file.write(str(epoch))
    me.print("done")
    return counts, count


def printed(agent):
    return [each.text for each in agent.sent if isinstance(each, ScriptOutput)]


@pytest.mark.parametrize("stages", [(4,), (2, 2)])
def test_the_epochs_after_a_limit_leave_no_trace(tmp_path, stages):
    train = partial(logging_epochs, tmp_path / "log", stages=stages)
    (agent,) = run_agents(train, {"a": [group(1, "a"), *steps(1, 0, 6, {"a": 8}), STOP]})
    assert printed(agent) == ["end 0", "begin 1", "end 1", "done"]
    assert (agent.result, (tmp_path / "log").read_text()) == (([4, 2], 2), "01")
    assert not agent.warnings


def test_an_epoch_that_ended_at_a_limit_is_closed_once(tmp_path):
    train = partial(logging_epochs, tmp_path / "log")
    files = checkpoint(train, 8, runs_on=True)
    (tmp_path / "log").write_text("")
    (agent,) = resume(train, 8, files)
    assert "end 1" not in printed(agent)
    assert agent.result == ([4, 4, 4, 4], 4)
    assert "1" not in (tmp_path / "log").read_text()


class WithoutSamples(ThreadAgent):
    key = SampleKey(ThreadAgent.key.public)


def counting_rows(me):
    model, optimizer, loader = prepared(me)
    total = 0.0
    for _ in me.epochs(4):
        for x, y in loader:
            update(model, optimizer, x, y)
            total += x.sum().item()
    return total


def test_a_batch_is_restored_but_not_readable_in_the_checkpoint():
    files = checkpoint(counting_rows, 10)
    assert not any(X[8].numpy().tobytes() in bytes(data) for data in files.values())
    assert_as_alone(counting_rows, resume(counting_rows, 10, files))
    with pytest.raises(JobError, match=r"needs `x` .* --share-data"):
        resume(counting_rows, 10, files, WithoutSamples)


def test_histories_and_copies_of_the_weights_need_no_shared_data():
    assert_as_alone(with_totals, resume(with_totals, 10, kind=WithoutSamples))


def test_each_agent_names_the_variables_that_it_updates():
    def train(me):
        model, optimizer, loader = prepared(me)
        lowest, step = math.inf, 0
        for _ in me.epochs(4):
            for x, y in loader:
                update(model, optimizer, x, y)
                step += 1
            if me.is_first and (size := model.weight.norm().item()) < lowest:
                lowest = size

    orders = [group(1, "ab"), *steps(1, 0, 5, {"a": 5, "b": 3}), STOP]
    agents = run_agents(train, {"a": orders, "b": orders})
    names = [[m.names for m in each.sent if isinstance(m, ChangedVariables)] for each in agents]
    assert names == [[("lowest", "step")], [("step",)]]


SCRIPT = """
from tests.scripts.user_loop.test_restored_variables import prepared, update

def train(me):
    model, optimizer, loader = prepared(me)
    def epoch():
        for x, y in loader:
            update(model, optimizer, x, y)
        return 1
    {start}
    for _ in me.epochs(4):
        {turn}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "turn", "text"),
    [
        ("NAME = 0", "epoch(); NAME += 1", "has saved `old`"),
        ("NAME = [0]; me.register_state(NAME=NAME)", "epoch(); NAME[0] += 1", "has saved `old`"),
        ("total = 0", "total += epoch()", "holds earlier results"),
    ],
)
def test_a_resume_stops_if_a_value_has_no_place(tmp_path, start, turn, text):
    def script(name):
        source = SCRIPT.format(start=start, turn=turn).replace("NAME", name)
        (path := tmp_path / "train.py").write_text(source)
        return runpy.run_path(str(path), run_name="train")["train"]

    with pytest.raises(JobError, match=text):
        resume(script("new"), 10, checkpoint(script("old"), 10))


@pytest.mark.slow
@pytest.mark.parametrize("is_complete", [True, False])
def test_a_checkpoint_of_an_earlier_release_resumes_only_with_its_numbers(is_complete):
    def train(me):
        model, optimizer, loader = prepared(me)
        lowest = math.inf
        for epoch in me.epochs(4):
            for x, y in loader:
                update(model, optimizer, x, y)
            lowest = min(lowest, epoch)
        return lowest

    files = dict(checkpoint(train, 10))
    state = unpack_state(files[state_file("a")])
    script = state["private"]["script"]
    del script["variables"], script["running"]
    key = (f"{__name__}.{train.__qualname__}", "lowest")
    script |= {"counters": [], "results": [(key, False, 0)] * is_complete}
    files[state_file("a")] = pack_state(state)
    if is_complete:
        assert_as_alone(train, resume(train, 10, files))
    else:
        with pytest.raises(JobError, match="does not hold `lowest`"):
            resume(train, 10, files)
