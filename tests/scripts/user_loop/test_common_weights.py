"""Under local steps, a script never evaluates, saves or ends with its own agent's weights."""

import copy
import io

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from coterie.cluster.transport.control import messages
from coterie.scripts.user_loop.weight_watch import WeightWatch, note_compiled_call
from tests.support.script_threads import STOP, group, offer, run_agents

LOCAL = "chain(Every(4), Reduce(), Outer(1.0))"
INPUTS = torch.arange(68.0).view(34, 2) / 34


def evaluate_with_gradients(model):
    model.eval()(INPUTS)
    model.train()


READS = {
    "evaluation": torch.no_grad()(lambda model: model(INPUTS)),
    "evaluation with gradients": evaluate_with_gradients,
    "state_dict": lambda model: model.state_dict(),
    "save": lambda model: torch.save(model, io.BytesIO()),
    "deepcopy": copy.deepcopy,
    "average": lambda model: [0.1 * p.data for p in model.parameters()],
    "foreach": torch.no_grad()(lambda model: nn.utils.get_total_norm([*model.parameters()])),
}


def watched():
    model, reads = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)), []
    watch = WeightWatch(model, lambda: reads.append(1))
    watch.start([*model.parameters()])
    return model, watch, reads


@pytest.mark.parametrize("follows_forward", [False, True])
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_each_way_to_use_the_weights_is_noticed(read, follows_forward):
    model, _, reads = watched()
    if follows_forward:
        model(INPUTS).sum().backward()
    result = read(model)
    assert reads == [1]
    copied = result if isinstance(result, nn.Module) else model
    assert {type(p) for each in (model, copied) for p in each.parameters()} == {nn.Parameter}


@pytest.mark.parametrize(
    "is_compiled", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["eager", "compiled"]
)
def test_training_is_not_a_use(is_compiled):
    model, watch, reads = watched()
    model.zero_grad()
    assert next(model.parameters()).device.type == "cpu"
    forward = torch.compile(model, backend="eager") if is_compiled else model
    if is_compiled:
        forward.register_forward_pre_hook(note_compiled_call)
    (forward(INPUTS).sum() + sum(p.square().sum() for p in model.parameters())).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    assert all(p.grad is not None for p in model.parameters())
    assert not reads
    with torch.no_grad():
        forward(INPUTS)
    watch.stop()
    assert reads == [1]


def train(read_at=None, break_at=None, strategy="auto"):
    """Train an epoch of five steps in rounds of four. Only `a` has samples of the last batch."""
    events = []

    def script(me):
        torch.manual_seed(0)
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(TensorDataset(INPUTS), batch_size=8)
        model, optimizer, loader = me.prepare(model, optimizer, loader)
        for step, (inputs,) in enumerate(loader, 1):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            events.append((me.name, "step"))
            if step == read_at:
                events.append((me.name, model.state_dict()["weight"].tolist()))
            if step == break_at:
                break

    block = messages.Block(
        term=1, first_round=1, data_epoch=0, spans=((0, 34),), shares={"a": 5, "b": 3}, every=4,
        grid=8, strategy=LOCAL,
    )  # fmt: skip
    orders = [group(1, "ab"), offer(1, 0), block, offer(1, 1), STOP]
    agents = run_agents(script, {"a": orders, "b": orders}, exact=False, strategy=strategy)
    sent = [each for each in agents[0].sent if isinstance(each, messages.WeightsUsed)]
    weights = [value for _, value in events if value != "step"]
    steps = [events.count((name, "step")) for name in "ab"]
    return sent, weights, steps


def test_all_loops_take_every_step_and_may_use_the_weights_after_an_epoch():
    sent, (first, second), steps = train(read_at=5)
    assert (sent, first, steps) == ([], second, [5, 5])


def test_a_use_at_a_synchronisation_is_reported_and_continues():
    sent, (first, second), _ = train(read_at=4)
    assert (sent, first) == ([messages.WeightsUsed(needs_restart=False)], second)


def test_a_script_restarts_before_it_uses_its_own_weights():
    assert train(read_at=2) == ([messages.WeightsUsed(needs_restart=True)], [], [2, 2])


def test_a_named_strategy_allows_separate_weights_but_not_at_the_end():
    sent, weights, _ = train(read_at=1, break_at=2, strategy=LOCAL)
    assert (sent, len(weights)) == ([messages.WeightsUsed(needs_restart=True, last_step=2)], 2)
