"""A loop sees whole batches and outputs, while each agent computes only its rows of the model."""

import sys
from contextlib import ExitStack
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from coterie.cluster.transport.control import messages
from coterie.errors import JobError
from coterie.rounds.agents.runtime import effects
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.calls import call_trial, divided_calls, outputs
from coterie.scripts.user_loop.calls.rows import Arguments
from coterie.scripts.user_loop.steps.step_collectives import TRAINING
from tests.support.divided_models import Centring, Keeping, Net, Sampling, Squeezing, X, Y, own
from tests.support.plain_loops import initialised
from tests.support.script_threads import STOP, ThreadAgent, group, offer, run_agents, steps

CALL_STEPS = {"loss_reduction": "auto"}


class OwnLoss(Net):
    def forward(self, x, y):
        logits = self.layers(x)
        return {"loss": F.cross_entropy(logits, y, ignore_index=1), "logits": logits}


class Codebook(Net):
    def __init__(self):
        super().__init__()
        self.centre = nn.Parameter(torch.zeros(3), requires_grad=False)

    def forward(self, x):
        outputs = self.layers(x - self.centre)
        self.centre.data.lerp_(x[0], 1e-7)
        return outputs


class LimitedEmbedding(Net):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(2, 3, max_norm=100.0)

    def forward(self, x):
        return self.layers(x + self.table((x[:, 0] > 0).long()))


def classify(model, x, y):
    logits = model(x)
    return F.cross_entropy(logits, y), logits


def contrast(model, x, y):
    logits = model(x) @ model(x.flip(1)).T
    return F.cross_entropy(logits, torch.arange(len(x))), logits


def summed_with_penalty(model, x, y):
    logits = model(x)
    penalty = sum(p.square().sum() for p in model.parameters())
    return 0.1 * F.cross_entropy(logits, y, reduction="sum") + 0.01 * penalty, logits


def chained(model, x, y):
    logits = model(model(x) - model(x).mean(0))
    return F.cross_entropy(logits, y), logits


def own_loss(model, x, y):
    found = model(x, y)
    return found["loss"], found["logits"]


def with_hidden(model, x, y):
    loss, logits = classify(model, x, y)
    return loss + model.hidden.square().mean(), logits


def train(me, net=Net, compute=classify, accumulate=1, in_step=lambda me, model, x: None):
    model, optimizer = initialised(net())
    sizes = own("sizes")
    loader = DataLoader(TensorDataset(X, Y), 8 // accumulate)
    model, optimizer, loader = me.prepare(model, optimizer, loader, accumulate=accumulate)
    losses, norms, correct = [], [], 0
    for x, y in loader:
        in_step(me, model, x)
        loss, logits = compute(model, x, y)
        (loss / accumulate).backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        if accumulate == 1:
            norms.append(norm.item())
        correct += (logits.argmax(1) == y).sum().item()
    return {**model.state_dict(), "losses": losses, "norms": norms, "correct": correct}, sizes[-1]


def together(train, shares, make_steps=steps, kind=ThreadAgent):
    orders = [group(1, shares), *make_steps(1, 0, 4, shares), offer(1, 1), STOP]
    return run_agents(train, dict.fromkeys(shares, orders), kind=kind, **CALL_STEPS)


def divisions(agent):
    return [each for each in agent.sent if isinstance(each, messages.BatchDivision)]


def assert_as_alone(train, shares, rows):
    agents = together(train, shares)
    for agent in agents:
        assert_close(agent.result[0], train(SingleAgent())[0], rtol=0, atol=1e-6)
        assert not agent.warnings
    assert [agent.result[1] for agent in agents] == rows
    return agents


@pytest.mark.slow
@pytest.mark.parametrize(
    ("net", "compute", "rows"),
    [
        (Net, classify, [5, 2, 1]),
        (Net, contrast, [5, 2, 1]),
        (Net, summed_with_penalty, [5, 2, 1]),
        (Net, chained, [8, 8, 8]),  # The last call takes values with a gradient.
        (OwnLoss, own_loss, [5, 2, 1]),
        (Squeezing, classify, [5, 2, 2]),
        (partial(Net, nn.BatchNorm1d), classify, [5, 2, 1]),
    ],
)
def test_weights_and_totals_are_those_of_one_machine(net, compute, rows):
    run = partial(train, net=net, compute=compute)
    agents = assert_as_alone(run, {"a": 5, "b": 2, "c": 1}, rows)
    assert divisions(agents[0])[-1].cuts == "exact"


@pytest.mark.parametrize("net", [Net, partial(Net, nn.BatchNorm1d)])
def test_an_agent_without_samples_sees_the_same_values(net):
    assert_as_alone(partial(train, net=net), {"a": 6, "b": 0, "c": 2}, [6, 1, 2])


def test_each_accumulated_batch_is_divided():
    assert_as_alone(partial(train, accumulate=2), {"a": 6, "b": 2}, [3, 1])


@pytest.mark.parametrize(
    ("net", "compute", "problem"),
    [
        (Centring, classify, call_trial.MIXES_ROWS),
        (Keeping, with_hidden, call_trial.KEEPS_VALUES),
        (Codebook, classify, call_trial.CHANGES_WEIGHTS),
        (LimitedEmbedding, classify, call_trial.CHANGES_WEIGHTS),
    ],
)
def test_a_model_that_cannot_be_divided_receives_whole_batches(net, compute, problem):
    agents = assert_as_alone(partial(train, net=net, compute=compute), {"a": 5, "b": 3}, [8, 8])
    [division] = divisions(agents[0])
    assert division.cuts == "never"
    assert problem in division.advice


def test_a_call_that_only_the_main_process_makes_stalls_nobody():
    def peek(me, model, x):
        if me.name == "a":
            model(x + 1)

    agents = assert_as_alone(partial(train, in_step=peek), {"a": 5, "b": 3}, [8, 8])
    assert divided_calls.DIFFERING_CALLS in divisions(agents[0])[-1].advice


def test_a_forward_hook_sees_whole_batches():
    def with_hook(model, x, y):
        hidden = []
        hook = model.layers[0].register_forward_hook(lambda *given: hidden.append(given[-1]))
        loss, logits = classify(model, x, y)
        hook.remove()
        return loss + sum(each.detach().std() for each in hidden), logits

    agents = assert_as_alone(partial(train, compute=with_hook), {"a": 5, "b": 3}, [8, 8])
    assert divided_calls.HOOKS in divisions(agents[0])[-1].advice
    assert divisions(agents[0])[-1].needs_main


@pytest.mark.parametrize("place", ["forward", "backward hook", "global hook"])
def test_what_a_model_records_in_the_scripts_variables_covers_each_row_once(place):
    def run(me):
        rows = []
        total = 0

        def record(values):
            nonlocal total
            rows.append(len(values))
            total += len(values)

        class Recording(Net):
            def forward(self, x):
                if place == "forward":
                    record(x)
                return self.layers(x)

        def on_any_call(module, inputs, output):
            if isinstance(module, Recording):
                record(output)

        model, optimizer = initialised(Recording())
        model, optimizer, loader = me.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 8))
        with ExitStack() as hooks:
            if place == "backward hook":
                model.layers[-1].register_full_backward_hook(lambda *given: record(given[-1][0]))
            if place == "global hook":
                hooks.enter_context(nn.modules.module.register_module_forward_hook(on_any_call))
            for x, y in loader:
                classify(model, x, y)[0].backward()
                optimizer.step()
                optimizer.zero_grad()
        return {**model.state_dict(), "rows": rows, "total": total}, None

    assert_as_alone(run, {"a": 5, "b": 3}, [None, None])


def test_steps_that_an_agent_only_mirrors_do_not_count_as_steps_without_calls():
    calls = divided_calls.DividedCalls(Net(), 0, lambda: None, sys.exit)
    for number in range(2 * divided_calls.MAX_UNDIVIDED_STEPS):
        calls.begin_step(number)
        calls.end_step()
    assert not calls.problem


def test_a_loss_on_values_from_inside_the_model_never_takes_a_divided_step():
    class Leaking(Net):
        def forward(self, x):
            own("hidden").append(self.layers[0](x))
            return self.layers[1:](own("hidden")[-1])

    def with_leaked(model, x, y):
        loss, logits = classify(model, x, y)
        return loss + own("hidden")[-1].std(0).sum(), logits

    with pytest.raises(JobError, match=divided_calls.INNER_VALUES):
        together(partial(train, net=Leaking, compute=with_leaked), {"a": 5, "b": 3})


@pytest.mark.parametrize(("compute", "expected"), [(classify, 4 + 1), (contrast, 8 + 1)])
def test_after_the_first_step_each_call_takes_one_exchange(compute, expected):
    class Counting(ThreadAgent):
        num_exchanges = 0

        def communicate(self, effect):
            is_exchange = isinstance(effect, effects.SendToOthers) and effect.topic == TRAINING
            self.num_exchanges += is_exchange or isinstance(effect, effects.SumWithinStep)
            return super().communicate(effect)

    agents = together(partial(train, compute=compute), {"a": 5, "b": 3}, kind=Counting)
    assert [agent.num_exchanges for agent in agents] == [expected, expected]


def test_a_call_beyond_the_usual_ones_is_computed_whole_and_then_divided():
    def more_later(model, x, y):
        return (classify if torch.equal(x, X[:8]) else contrast)(model, x, y)

    assert_as_alone(partial(train, compute=more_later), {"a": 5, "b": 3}, [5, 3])


def test_a_script_never_reads_an_output_that_was_too_large_to_gather(monkeypatch):
    monkeypatch.setattr(outputs, "MAX_SPARE_BYTES", 0)
    with pytest.raises(JobError, match=divided_calls.USED_OUTPUT):
        together(partial(train, net=OwnLoss, compute=own_loss), {"a": 5, "b": 3})


def test_under_local_steps_every_loop_sees_each_batch_whole():
    def one_round(version, first, stop, shares):
        _, block, *_ = steps(version, first, stop, shares)
        local = {"spans": ((0, 32),), "every": 4, "strategy": "local-sgd(4)"}
        return [offer(version, 0), block.model_copy(update=local)]

    a, b, c = (each.result for each in together(train, {"a": 5, "b": 3, "c": 0}, one_round))
    assert len(a[0]["losses"]) == 4
    assert a[0]["losses"] == b[0]["losses"] == c[0]["losses"]
    assert a[0]["correct"] == b[0]["correct"]
    assert (a[1], b[1]) == (5, 3)


def test_a_mirrored_local_step_is_no_use_of_the_weights():
    def single_steps(version, first, stop, shares):
        local = {"keeps_whole": True, "strategy": "local-sgd(4)"}
        return [each.model_copy(update=local) for each in steps(version, first, stop, shares)]

    for agent in together(train, {"a": 8, "b": 0}, single_steps):
        assert not any(isinstance(each, messages.WeightsUsed) for each in agent.sent)


def test_all_agents_skip_a_step_in_which_one_of_them_overflows():
    def run(me):
        model, optimizer = initialised(Net())
        model.float().layers[0].register_full_backward_pre_hook(overflow_of_large_parts)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        loader = DataLoader(TensorDataset(X.float(), Y), 8)
        model, optimizer, loader = me.prepare(model, optimizer, loader)
        scales = []
        for x, y in loader:
            overflows[0] = len(scales) == 1
            scaler.scale(classify(model, x, y)[0]).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scales.append(scaler.get_scale())
        return {**model.state_dict(), "scales": scales}, None

    def overflow_of_large_parts(layer, gradients):
        return (gradients[0] * torch.inf,) if overflows[0] and len(gradients[0]) > 3 else None

    overflows = [False]
    overflow_of_large_parts.__module__ = "torch"  # It stands for the device.
    (a, _) = assert_as_alone(run, {"a": 5, "b": 3}, [None, None])
    assert a.result[0]["scales"] == [4.0, 2.0, 2.0, 2.0]


def test_a_prefetching_loop_takes_no_extra_step_when_its_calls_begin_to_be_divided():
    def run(me):
        model, optimizer = initialised(Net())
        model, optimizer, loader = me.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 8))
        losses, batches = [], iter(loader)
        batch = next(batches)
        while batch is not None:
            loss, _ = classify(model, *batch)
            batch = next(batches, None)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
        return {**model.state_dict(), "losses": losses}, None

    def whole_at_first(version, first, stop, shares):
        opening, *blocks = steps(version, first, stop, shares)
        whole = {"keeps_whole": True, "shares": {"a": 8, "b": 0}}
        return [opening, *(each.model_copy(update=whole) for each in blocks[:2]), *blocks[2:]]

    for agent in together(run, {"a": 5, "b": 3}, whole_at_first):
        assert_close(agent.result[0], run(SingleAgent())[0])
        assert not agent.warnings


def test_a_trial_leaves_the_parameters_as_they_were():
    model = initialised(Codebook())[0]
    before = model.centre.clone()
    with pytest.raises(call_trial.Indivisible):
        call_trial.plan_call(model, Arguments((X,), {}))
    assert torch.equal(model.centre, before)


class Mixup(Net):
    def forward(self, x):
        return self.layers(x + x[torch.randperm(len(x))] if self.training else x)


class Causal(Net):
    def forward(self, x):
        return self.layers(x.cumsum(0))


class Scaled(Net):
    def forward(self, x):
        return self.layers(x) / len(x)


@pytest.mark.parametrize("net", [partial(Net, lambda _: nn.Dropout(0.5)), Sampling])
def test_random_layers_may_be_divided(net):
    plan = call_trial.plan_call(initialised(net())[0], Arguments((X,), {}))
    assert set(plan.roles) == {outputs.Role.ROWS}


@pytest.mark.parametrize("net", [Mixup, Causal, Scaled])
def test_a_trial_finds_rows_that_depend_on_their_batch(net):
    with pytest.raises(call_trial.Indivisible, match=call_trial.MIXES_ROWS):
        call_trial.plan_call(initialised(net())[0], Arguments((X,), {}))
