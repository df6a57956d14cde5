"""Loops as people write them give the weights of plain PyTorch on unequal agents."""

import warnings
from contextlib import nullcontext
from functools import partial
from itertools import chain, islice, pairwise

import pytest
import torch
from torch import nn
from torch.utils import data
from torch.utils.data import DataLoader, TensorDataset

from coterie.cluster.transport.control import messages
from coterie.errors import JobError, TrainingError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.tasks.datasets.passes import seeded_rng
from tests.support.plain_loops import X, fetch_first, initialised, seeded, training, weights_of
from tests.support.script_threads import STOP, group, offer, run_agents, steps

BOTH, SWAPPED, ONLY_A = {"a": 6, "b": 2}, {"a": 3, "b": 5}, {"a": 8}


ESTIMATED = {"exact": False, "loss_reduction": "auto"}


def blocks(version, first, stop, shares, size=32):
    """Return the orders for some steps of epochs that have `size` positions."""
    orders = steps(version, first, stop, shares, per_epoch=-(-size // 8))
    for at, order in enumerate(orders):
        if isinstance(order, messages.Block):
            spans = tuple((start, min(end, size)) for start, end in order.spans)
            orders[at] = order.model_copy(update={"spans": spans})
    return orders


def changing_shares(size=32):
    rest = blocks(1, 2, 2 * -(-size // 8), SWAPPED, size)
    orders = [group(1, "ab"), *blocks(1, 0, 2, BOTH, size), *rest, offer(1, 2), STOP]
    return {"a": orders, "b": orders}


def failure_and_newcomer(joins_at=5):
    """Agent b fails in step 2, and agent c joins later."""
    end = [group(3, "ac"), *blocks(3, joins_at, 8, {"a": 5, "c": 3}), offer(3, 2), STOP]
    alone = [group(2, "a", at_once=True), *blocks(2, 2, joins_at, ONLY_A)]
    return {
        "a": [group(1, "ab"), *blocks(1, 0, 3, BOTH), *alone, *end],
        "b": [group(1, "ab"), *blocks(1, 0, 2, BOTH)],
        "c": end,
    }


def assert_as_plain(train, orders, **settings):
    def on_agent(me):
        me.shares_schedulers = False  # the search for schedulers would take most of the time
        return train(me)

    wanted, agents = (
        train(None),
        run_agents(on_agent, orders, **settings),
    )
    for agent in agents:
        if orders[agent.name][-1] is STOP:
            torch.testing.assert_close(agent.result, wanted, atol=1e-6, rtol=0)
    return agents


def one_by_one(losses, step, loader, num):
    for epoch in range(2):
        if hasattr(loader.sampler, "set_epoch"):
            next(iter(loader))
            loader.sampler.set_epoch(epoch)
        for at, x in enumerate(loader, start=1):
            (losses(x).mean() / num).backward()
            if at % num == 0 or at == len(loader):
                step()


UNEVEN = [[9, 1, 4], [0, 2, 3, 5, 6, 7, 8, 10], [31], [20, 20, 21, 22, 23]]
LOADERS = {
    "last batch of one": (25, lambda: DataLoader(X[:25], 8)),
    "drop_last": (24, lambda: DataLoader(X[:30], 8, drop_last=True)),
    "generator": (32, lambda: DataLoader(X, 8, shuffle=True, generator=seeded())),
    "weighted": (
        20,
        lambda: DataLoader(X, 8, sampler=data.WeightedRandomSampler(range(32), 20, True, seeded())),
    ),
    "set_epoch": (32, lambda: DataLoader(X, 8, sampler=data.DistributedSampler(X, 1, 0))),
    "batch sampler": (32, lambda: DataLoader(X, batch_sampler=UNEVEN)),
}


@pytest.mark.parametrize("name", LOADERS)
def test_global_batches_are_those_of_the_loader(name):
    size, make_loader = LOADERS[name]
    first, _ = assert_as_plain(training(one_by_one, make_loader), changing_shares(size))
    assert [m.num_train for m in first.sent if isinstance(m, messages.TaskReady)] == [size]


def test_a_newcomer_continues_the_order_of_a_stateful_sampler():
    assert_as_plain(training(one_by_one, LOADERS["generator"][1]), failure_and_newcomer())


def before_backward(losses, step, loader, num):
    batches = (x for _ in range(100) for x in loader)
    x, num_steps = next(batches), 0
    while num_steps < 8:
        for _ in range(num):
            loss = losses(x).mean() / num
            x = next(batches)
            loss.backward()
        step()
        num_steps += 1


def before_step(losses, step, loader, num):
    batches = (x for _ in range(100) for x in loader)
    x = next(batches)
    for _ in range(8):
        for _ in range(num):
            (losses(x).mean() / num).backward()
            x = next(batches)
        step()


def before_forward(losses, step, loader, num):
    for _ in range(2):
        for at, (x, _) in enumerate(pairwise(chain(loader, [None])), start=1):
            (losses(x).mean() / num).backward()
            if at % num == 0:
                step()


EARLY = [fetch_first, before_backward, before_step, before_forward]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "accumulate"),
    [*((loop, num) for loop in EARLY for num in (1, 2)), (partial(fetch_first, counts=True), 2)],
)
def test_batches_may_be_fetched_early(loop, accumulate):
    train = training(loop, accumulate=accumulate)
    assert_as_plain(train, changing_shares(), **({} if loop in EARLY else ESTIMATED))
    torch.testing.assert_close(train(SingleAgent()), train(None))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "num"), [(before_backward, 2), (before_forward, 1), (fetch_first, 2)]
)
@pytest.mark.parametrize("joins_at", [4, 5])
def test_early_batches_are_replaced_when_the_agents_change(loop, num, joins_at):
    assert_as_plain(training(loop, accumulate=num), failure_and_newcomer(joins_at))


def test_a_skipped_first_batch_is_not_taken_for_prefetching():
    def skipping(losses, step, loader, num):
        for x in islice(chain(loader, loader), 1, None):
            losses(x).mean().backward()
            step()

    assert_as_plain(training(skipping), changing_shares())


def test_half_of_a_sum_beside_another_sum_is_not_a_mean_over_two_samples():
    def as_in_a_vae(losses, step, loader, num):
        for x in chain(loader, loader):
            (losses(x).sum() + 0.5 * losses(-x).sum()).backward()
            step()

    assert_as_plain(training(as_in_a_vae), changing_shares(), **ESTIMATED)


def two_ahead(losses, step, loader, num, convert=lambda x: x):
    for (x, _), _ in pairwise(pairwise(chain(loader, loader, [None, None]))):
        losses(convert(x)).mean().backward()
        step()


def test_fetching_two_batches_ahead_is_refused():
    with pytest.raises(TrainingError, match="further ahead"):
        run_agents(training(two_ahead), changing_shares())


def test_fetching_two_batches_ahead_is_refused_if_the_script_copies_them():
    train = training(partial(two_ahead, convert=torch.clone))
    with pytest.raises(JobError, match="fetched 3 batches"):
        run_agents(train, {"a": [group(1, "a"), *blocks(1, 0, 4, ONLY_A), STOP]}, exact=False)


def one_backward(losses, step, loader, num):
    for iterator in (iter(loader), iter(loader)):
        while terms := [losses(x).mean() / num for x in islice(iterator, num)]:
            sum(terms).backward()
            step()


def concatenated(losses, step, loader, num):
    for iterator in (iter(loader), iter(loader)):
        while batches := list(islice(iterator, num)):
            losses(torch.cat(batches)).mean().backward()
            step()


def two_backward_each(losses, step, loader, num):
    for iterator in (iter(loader), iter(loader)):
        while batches := list(islice(iterator, num)):
            for x in batches * 2:
                (losses(x).mean() / num).backward()
            step()


@pytest.mark.slow
@pytest.mark.parametrize("loop", [one_backward, concatenated, two_backward_each])
@pytest.mark.parametrize(("num", "shares"), [(2, BOTH), (4, {"a": 4, "b": 4})])
def test_batches_of_equal_size_need_no_backward_pass_of_their_own(loop, num, shares):
    orders = [group(1, "ab"), *blocks(1, 0, 8, shares), offer(1, 2), STOP]
    train = training(loop, accumulate=num)
    first, _ = assert_as_plain(train, {"a": orders, "b": orders})
    with warnings.catch_warnings(record=True, action="always") as caught:
        torch.testing.assert_close(train(SingleAgent()), train(None))
    assert not first.warnings + caught


def test_an_exact_run_does_not_guess_which_batches_a_loss_covers():
    orders = {"a": [group(1, "a"), *blocks(1, 0, 4, ONLY_A), STOP]}
    with pytest.raises(JobError, match="Coterie cannot tell"):
        run_agents(training(partial(two_ahead, convert=torch.clone)), orders)


def copies_one_ahead(losses, step, loader, num, every):
    for _ in range(2):
        for at, (x, _) in enumerate(pairwise(chain(loader, [None])), start=1):
            (losses(x.clone()).mean() / num).backward()
            if at % every == 0:
                step()


def copies_a_whole_step(losses, step, loader, num, every):
    for iterator in (iter(loader), iter(loader)):
        while batches := list(islice(iterator, num)):
            for at, x in enumerate(batches, start=1):
                (losses(x.clone()).mean() / num).backward()
                if at % every == 0:
                    step()


@pytest.mark.parametrize("loop", [copies_one_ahead, copies_a_whole_step])
def test_a_loop_that_copies_early_batches_must_step_only_after_the_last_one(loop):
    orders = {"a": [group(1, "a"), *blocks(1, 0, 8, ONLY_A), offer(1, 2), STOP]}
    train = training(partial(loop, every=1), accumulate=2)
    with pytest.raises(TrainingError, match="only after the last batch"):
        run_agents(train, orders, exact=False)
    with pytest.raises(TrainingError, match="only after the last batch"):
        train(SingleAgent())
    remedied = training(partial(loop, every=2), accumulate=2)
    assert_as_plain(remedied, changing_shares())
    torch.testing.assert_close(remedied(SingleAgent()), remedied(None))


def test_one_backward_pass_over_unequal_parts_needs_stable_shares():
    with pytest.raises(JobError, match="stable_shares=True"):
        run_agents(training(one_backward, accumulate=2), changing_shares())
    assert_as_plain(training(one_backward, accumulate=2, stable_shares=True), changing_shares())


def test_a_loop_that_fetches_first_may_call_step_after_every_batch():
    def train(me, num):
        model, optimizer = initialised(nn.Linear(3, 1))
        *_, optimizer, loader = me.prepare(
            model, optimizer, DataLoader(X, 8 // num), accumulate=num
        )
        for iterator in (iter(loader), iter(loader)):
            while batches := list(islice(iterator, num)):
                for x in batches:
                    (model(x).square().mean() / num).backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return weights_of(model)

    assert_as_plain(lambda me: train(me or SingleAgent(), 2 if me else 1), changing_shares())


def gan(me, is_due=lambda me, num_steps: True, is_container=False):
    generator, for_generator = initialised(nn.Linear(3, 3))
    critic, for_critic = initialised(nn.Linear(3, 1))
    loader, cost = DataLoader(TensorDataset(X, X.flip(0) + 1), 8), nn.functional.softplus
    if me:
        models = [nn.ModuleList([generator, critic])] if is_container else [generator, critic]
        *_, for_generator, for_critic, loader = me.prepare(
            *models, for_generator, for_critic, loader
        )
    num_steps = 0
    for _ in range(2):
        for noise, real in loader:
            num_steps += 1
            for_critic.zero_grad()
            cost(-critic(real)).mean().backward()
            fake = generator(noise)
            cost(critic(fake.detach())).mean().backward()
            nn.utils.clip_grad_norm_(critic.parameters(), 0.5)
            for_critic.step()
            if is_due(me, num_steps):
                generator.zero_grad()
                cost(-critic(fake)).mean().backward()
                for_generator.step()
    return weights_of(generator, critic)


@pytest.mark.slow
@pytest.mark.parametrize("orders", [changing_shares, failure_and_newcomer])
@pytest.mark.parametrize("options", [{}, {"is_container": True}, {"is_due": lambda _, n: n % 2}])
def test_optimizers_step_in_turns(options, orders):
    assert_as_plain(partial(gan, **options), orders())


def test_agents_that_take_different_turns_are_stopped():
    with pytest.raises(TrainingError, match="stepped different optimizers"):
        run_agents(partial(gan, is_due=lambda me, _: me.name == "a"), changing_shares())


def test_a_recurrent_model_asks_for_stable_shares_and_keeps_its_rows():
    def train(me):
        model, optimizer = initialised(nn.GRUCell(3, 2))
        loader, hidden = DataLoader(X, 4), None
        if me:
            model, optimizer, loader = me.prepare(model, optimizer, loader, accumulate=2)
        for at, x in enumerate(loader):
            hidden = model(x, hidden)
            hidden.square().mean().backward()
            hidden = hidden.detach()
            if at % 2:
                optimizer.step()
                optimizer.zero_grad()
        return weights_of(model)

    orders = [group(1, "ab"), *blocks(1, 0, 4, {"a": 5, "b": 3}), offer(1, 1), STOP]
    first, _ = assert_as_plain(train, {"a": orders, "b": orders})
    assert [m.stable_shares for m in first.sent if isinstance(m, messages.TaskReady)] == [True]


def prepared_function(get_batch):
    me = SingleAgent()
    return me.prepare(*initialised(nn.Linear(3, 1)), me.batches(get_batch, 4))[-1]


def test_drawn_batches_depend_only_on_the_seed_and_their_number():
    torch.manual_seed(5)
    get_batch = prepared_function(lambda width: {"x": torch.rand(4, width)})
    for number in range(2):
        with seeded_rng(5, number):
            wanted = torch.rand(4, 2)
        assert torch.equal(get_batch(2)["x"], wanted)
        with torch.no_grad():
            assert get_batch(width=7)["x"].shape == (4, 7)


@pytest.mark.parametrize(
    ("get_batch", "words"),
    [(lambda: X, "first dimension"), (partial(torch.rand, 4, generator=seeded()), "same seed")],
)
def test_batches_that_agents_cannot_divide_are_refused(get_batch, words):
    with pytest.raises(JobError, match=words):
        prepared_function(get_batch)()


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"weight_decay": 0.5}])
def test_an_unused_parameter_is_stepped_if_the_script_keeps_its_gradient(options, set_to_none):
    def train(me):
        model = nn.ParameterList(torch.ones(X.shape[1:]) for _ in range(3))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, **options)
        loader = DataLoader(X, 8)
        if me:
            model, optimizer, loader = me.prepare(model, optimizer, loader)
        for _ in range(2):
            for at, x in enumerate(loader):
                (x * (model[0] + model[1] if at == 0 else model[0])).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad(set_to_none)
        return weights_of(model)

    assert_as_plain(train, failure_and_newcomer())


@pytest.mark.parametrize(
    ("options", "num_steps_used", "is_refused"),
    [
        ({"momentum": 0.9}, 1, True),
        ({"weight_decay": 0.5}, 1, True),
        ({}, 1, False),
        ({"momentum": 0.9}, 4, False),
    ],
)
def test_zeroing_by_hand_is_refused_if_it_may_change_the_result(
    options, num_steps_used, is_refused
):
    def train(me):
        model = nn.ParameterList(torch.ones(X.shape[1:]) for _ in range(3))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, **options)
        model, optimizer, loader = me.prepare(model, optimizer, DataLoader(X, 8))
        for _ in range(2):
            for at, x in enumerate(loader):
                weight = model[0] + model[1] if at < num_steps_used else model[0]
                (x * weight).square().mean().backward()
                optimizer.step()
                for parameter in model:
                    if parameter.grad is not None:
                        parameter.grad.zero_()

    refusal = pytest.raises(JobError, match="left a parameter unused")
    with refusal if is_refused else nullcontext():
        run_agents(train, changing_shares())


@pytest.mark.parametrize("owner", ["model", "optimizers", "turns", "first optimizer"])
def test_gradients_can_be_kept_by_the_model_or_by_each_optimizer(owner):
    def train(me):
        models = [nn.ParameterList(torch.ones(X.shape[1:]) for _ in range(2)) for _ in range(2)]
        models = models if owner == "turns" else [nn.ModuleList(models)]
        parts = models if owner == "turns" else models[0]
        optimizers = [torch.optim.SGD(each.parameters(), 0.1, momentum=0.9) for each in parts]
        loader = DataLoader(X, 8)
        if me:
            *_, first, second, loader = me.prepare(*models, *optimizers, loader)
            optimizers = first, second
        for _ in range(2):
            for at, x in enumerate(loader):
                losses = [(x * (a + b if at == 0 else a)).square().mean() for a, b in parts]
                for loss in () if owner == "turns" else [sum(losses)]:
                    loss.backward()
                for loss, optimizer in zip(losses, optimizers, strict=True):
                    if owner == "turns":
                        loss.backward()
                    optimizer.step()
                for each in models if owner == "model" else optimizers:
                    each.zero_grad(set_to_none=owner == "first optimizer" and each is optimizers[1])
        return weights_of(nn.ModuleList(parts))

    assert_as_plain(train, failure_and_newcomer())


@pytest.mark.parametrize(
    ("num_first", "orders"),
    [(1, changing_shares), (1, failure_and_newcomer), (9, failure_and_newcomer)],
    ids=["whole", "with a newcomer", "left early"],
)
def test_a_second_loop_over_epochs_counts_from_zero(num_first, orders):
    def train(me):
        epochs = me.epochs if me else range

        def two_stages(losses, step, loader, num):
            for stage, num_epochs in enumerate((num_first, 1), 1):
                for epoch in epochs(num_epochs):
                    for x in loader:
                        (losses(x).mean() / (stage + epoch)).backward()
                        step()
                    if num_first > 1:
                        break

        return training(two_stages)(me)

    assert_as_plain(train, orders())


@pytest.mark.parametrize(
    ("orders", "stable_shares", "is_refused"),
    [
        (failure_and_newcomer, True, True),
        (failure_and_newcomer, False, False),
        (changing_shares, True, False),
    ],
)
def test_stable_rows_that_move_to_another_agent_are_reported(orders, stable_shares, is_refused):
    def loop(losses, step, loader, num):
        for _ in range(2):
            for x in loader:
                losses(x).mean().backward()
                step()

    first, *_ = run_agents(training(loop, stable_shares=stable_shares), orders())
    assert ("have moved between agents" in str(first.warnings)) == is_refused


def with_closure(me):
    model, losses = initialised(nn.Linear(3, 1))[0], []
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3, lr=0.3)
    model, optimizer, loader = me.prepare(model, optimizer, DataLoader(X, 8))
    for x in loader:

        def closure(x=x):
            optimizer.zero_grad()
            loss = (model(x) - 1).square().mean()
            loss.backward()
            return loss

        losses.append(optimizer.step(closure).item())
    return weights_of(model), losses


def test_an_optimizer_with_a_closure_takes_one_iteration_for_each_batch():
    local = {"strategy": "local-sgd(1)"}
    orders = [each.model_copy(update=local) for each in steps(1, 0, 4, {"a": 8})]
    orders = {"a": [group(1, "a"), *orders, offer(1, 1), STOP]}
    (agent,) = run_agents(with_closure, orders, agents=1, exact=False)
    torch.testing.assert_close(agent.result, with_closure(SingleAgent()))
    with pytest.raises(JobError, match="--agents 1"):
        run_agents(with_closure, orders, exact=False)


def test_a_prefetched_batch_is_replaced_under_local_steps():
    def local(version, first_round, spans, shares):
        return messages.Block(
            term=version, first_round=first_round, data_epoch=0, spans=(spans,), shares=shares,
            every=2, grid=8, strategy="local-sgd(2)", hands_out=False,
        )  # fmt: skip

    def train(me):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        loader = DataLoader(torch.arange(48.0)[:, None], 8)
        model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 1), loader)
        for x, _ in pairwise(chain(loader, [None])):
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
        return -model.weight.item()

    first = [group(1, "ab"), offer(1, 0), local(1, 1, (0, 16), BOTH)]
    rest = [group(2, "a"), local(2, 2, (16, 48), ONLY_A), offer(2, 1), STOP]
    orders = {"a": [*first, *rest], "b": first}
    survivor, _ = run_agents(train, orders, exact=False, strategy="local-sgd(2)")
    assert survivor.result == pytest.approx(sum(range(48)) / 8)  # Each sample has counted once.


@pytest.mark.parametrize("has_gradients", [False, True])
def test_a_pass_without_steps_has_the_order_of_the_dataset_or_stops(has_gradients):
    def reading(losses, step, loader, num):
        with torch.set_grad_enabled(has_gradients):
            assert len(seen := torch.cat([*loader])) == len(X)
        assert torch.equal(seen, X)
        one_by_one(losses, step, loader, num)

    if not has_gradients:
        assert_as_plain(training(reading), changing_shares())
        return
    start = [group(1, "ab"), *blocks(1, 0, 1, BOTH)]
    with pytest.raises(JobError, match="in another order"):
        run_agents(training(reading), {"b": start, "a": start})
