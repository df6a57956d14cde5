"""Subclasses that override the former names of methods are still called."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
import torch

from coterie.sync import Clip, Exchange, Reduce, Strategy, chain
from coterie.sync.exchange import SyncResult
from coterie.sync.strategy import LocalContribution
from coterie.types import Layout, Message, StepContext

LAYOUT, ONES, CTX = Layout(("w",), ((2,),)), torch.ones(2), StepContext(round=1)


@dataclass(frozen=True, repr=False)
class FormerExchange(Exchange):
    def meet(self, messages):
        return [message.payload for message in messages]

    def talk(self, mine, memory, room):
        yield from ()
        return SyncResult(2 * mine.payload, room.weights)

    def price_at(self, payload, num_members, pace):
        return 0.0

    def bring(self, delta_K, anchor_K):
        return 3 * super().bring(delta_K, anchor_K=anchor_K)

    def land(self, agreed_K, anchor_K):
        return 5 * agreed_K

    def least(self):
        return 4

    def keeps(self):
        return 0.5


def test_a_round_calls_the_former_methods_of_an_exchange():
    strategy = chain(FormerExchange())
    payload, memory = strategy.encode(ONES, ONES, (None,), LAYOUT, CTX)
    context = strategy.round_context("a", ("a",), {"a": 1.0}, ONES, LAYOUT, CTX)
    with pytest.raises(StopIteration) as end:
        next(strategy.synchronize(Message("a", payload, 1.0), memory, context, LAYOUT))
    own = LocalContribution(ONES, ONES, payload)
    update, _ = strategy.apply(end.value.value[0].vector_K, own, memory, LAYOUT, CTX)
    assert update.tolist() == [30.0, 30.0]
    assert (strategy.min_members, strategy.efficiency()) == (4, 0.5)


def test_a_strategy_has_pieces_and_may_override_former_methods():
    class Veiled(Strategy):
        def veil(self, agreed_K, num_members, generator):
            return -super().veil(agreed_K, num_members, generator)

    strategy = Veiled(pieces=(Reduce(),))
    assert strategy.pieces == strategy.transforms == (Reduce(),)
    assert torch.equal(strategy.add_server_noise(ONES, 1, None), -ONES)
    assert replace(chain(Reduce()), pieces=(Clip(1.0), Reduce())).exchange_index == 1
