"""Loops that count steps or take turns give the weights of plain PyTorch, or name a remedy."""

import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler, Subset

from coterie.errors import CoterieError
from coterie.scripts.adapters import script_batches
from coterie.scripts.user_loop import wrappers
from coterie.scripts.user_loop.batches import sampler_draws, worker_streams
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.tasks.datasets.passes import Streamed
from tests.support.plain_loops import X, initialised, seeded, training, weights_of
from tests.support.script_threads import STOP, group, run_agents, steps

NUM_STEPS = 10
ALONE, BOTH = {"a": 8}, {"a": 5, "b": 3}
on_one_and_two = pytest.mark.parametrize("shares", [ALONE, BOTH], ids=["one", "two"])


@pytest.fixture
def _small_chunks(monkeypatch):
    monkeypatch.setattr(sampler_draws, "CHUNK_SAMPLES", 10)
    monkeypatch.setattr(sampler_draws, "MAX_HEAD_SAMPLES", 10)


def assert_as_plain(train, shares, per_epoch=4):
    def on_agent(me):
        me.shares_schedulers = False  # the search for schedulers would take most of the time
        return train(me)

    orders = [group(1, shares), *steps(1, 0, NUM_STEPS + 1, shares, per_epoch), STOP]
    for agent in run_agents(on_agent, dict.fromkeys(shares, orders)):
        torch.testing.assert_close(agent.result, train(None), atol=1e-6, rtol=0)
        assert not agent.warnings


# -- counted steps --------------------------------------------------------------------------------


def restarting(loader):
    batches = iter(loader)
    while True:
        try:
            yield next(batches)
        except StopIteration:
            batches = iter(loader)


def cycling(loader):
    while True:
        yield from loader


def breaking(loader):
    while True:
        yield from itertools.islice(loader, 2)


def counting(batches_of, make_loader=None):
    def loop(losses, step, loader, num):
        batches = batches_of(loader)
        for _ in range(NUM_STEPS):
            losses(next(batches)).mean().backward()
            step()

    return training(loop, make_loader)


def shuffled():
    return DataLoader(X, 8, shuffle=True, generator=seeded())


@on_one_and_two
@pytest.mark.parametrize("batches_of", [restarting, cycling])
def test_a_loop_counts_steps_over_several_epochs(batches_of, shares):
    assert_as_plain(counting(batches_of, shuffled), shares)


def test_stored_batches_are_refused_with_a_generator_as_the_remedy():
    with pytest.raises(CoterieError, match="while True: yield from loader"):
        assert_as_plain(counting(itertools.cycle), ALONE)


def test_a_loop_that_repeats_the_start_of_an_ordered_epoch_needs_a_subset():
    with pytest.raises(CoterieError, match="Subset"):
        assert_as_plain(counting(breaking), ALONE)
    assert_as_plain(counting(breaking, lambda: DataLoader(Subset(X, range(16)), 8)), BOTH, 2)


# -- endless epochs -------------------------------------------------------------------------------


class EndlessSampler(Sampler):
    def __iter__(self):
        generator = seeded(3)
        while True:
            yield from torch.randperm(len(X), generator=generator).tolist()


class EndlessBatches(Sampler):
    def __iter__(self):
        indices = iter(EndlessSampler())
        while True:
            yield list(itertools.islice(indices, 8))


class EndlessStream(IterableDataset):
    def __iter__(self):
        return (X[index] for index in EndlessSampler())


def drawing(num_samples, generator=None):
    return DataLoader(X, 8, sampler=RandomSampler(X, True, num_samples, generator))


@pytest.mark.slow
@pytest.mark.usefixtures("_small_chunks")
@on_one_and_two
@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: drawing(10**10, seeded()),
        lambda: DataLoader(X, 8, sampler=EndlessSampler()),
        lambda: DataLoader(X, batch_sampler=EndlessBatches()),
        lambda: DataLoader(Streamed(EndlessStream(), num_samples=10**12), 8),
    ],
    ids=["huge", "endless", "batch sampler", "stream"],
)
def test_an_endless_epoch_is_drawn_as_it_is_needed(make_loader, shares):
    assert_as_plain(counting(iter, make_loader), shares, per_epoch=10**6)


@pytest.mark.parametrize("is_seeded", [False, True])
def test_chunks_keep_the_order_of_whole_epochs(request, is_seeded):
    def batches():
        order = BatchOrder(drawing(200, seeded() if is_seeded else None), X)
        places = [(0, 0), (0, 20), (0, 5), (0, 24), (1, 3), (3, 24), (3, 9)]
        return [(order.batch(*place), torch.rand(1))[0] for place in places]

    whole = batches()
    request.getfixturevalue("_small_chunks")
    assert batches() == whole


def test_an_endless_sampler_with_a_length_is_refused(monkeypatch):
    monkeypatch.setattr(sampler_draws, "CHUNK_SAMPLES", 10)
    sampler = type("Sized", (EndlessSampler,), {"__len__": lambda self: len(X)})()
    with pytest.raises(CoterieError, match="endless sampler must not have"):
        assert_as_plain(counting(iter, lambda: DataLoader(X, 8, sampler=sampler)), ALONE)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 1])
def test_an_endless_stream_is_not_counted_forever(monkeypatch, num_workers):
    for module in (wrappers, worker_streams):
        monkeypatch.setattr(module, "MAX_COUNTING_S", 0.01)
    loader = DataLoader(EndlessStream(), 8, num_workers=num_workers)
    with pytest.raises(CoterieError, match=r"coterie\.Streamed"):
        len(wrappers.PreparedObjects(*initialised(nn.Linear(3, 1)), loader).samples)


def test_a_framework_refuses_an_endless_sampler(monkeypatch):
    monkeypatch.setattr(script_batches, "MAX_HEAD_SAMPLES", 100)
    with pytest.raises(CoterieError, match="more than 100 indices"):
        script_batches.ScriptBatches(drawing(10**10)).begin_epoch(0)


# -- turns ----------------------------------------------------------------------------------------


def gan(turns):
    """In `turns`, x takes a batch, c steps the critic, and g steps the generator."""

    def train(me):
        maker, maker_optimizer = initialised(nn.Linear(3, 3))
        critic, critic_optimizer = initialised(nn.Linear(3, 1))
        things = maker, critic, maker_optimizer, critic_optimizer, DataLoader(X, 8)
        maker, critic, maker_optimizer, critic_optimizer, loader = (
            me.prepare(*things) if me else things
        )
        batches = cycling(loader)
        for turn in turns:
            if turn == "x":
                x = next(batches)
            elif turn == "c":
                critic_optimizer.zero_grad()
                (critic(maker(x.sin()).detach()).tanh() - critic(x).tanh()).mean().backward()
                critic_optimizer.step()
                critic.weight.data.clamp_(-0.4, 0.4)
            else:
                maker_optimizer.zero_grad()
                (-critic(maker(x.sin())).tanh()).mean().backward()
                maker_optimizer.step()
        return weights_of(maker, critic)

    return train


@pytest.mark.slow
@on_one_and_two
@pytest.mark.parametrize("turns", ["xcccg", "xcxcxcg", "xcxcxg", "xgcxcxc"])
def test_a_critic_takes_several_steps(turns, shares):
    assert_as_plain(gan(turns * 3), shares)


def test_a_turn_after_the_last_one_needs_a_new_batch():
    with pytest.raises(CoterieError, match="Take a new batch for each further step"):
        assert_as_plain(gan("xgccc"), ALONE)
