"""The asynchronous exchange."""

from __future__ import annotations

import pytest
import torch

from coterie.errors import StrategyError, TrainingError
from coterie.sync.async_server import Push
from coterie.sync.exchange import Payload, RoundContext
from coterie.types import Message, StepContext
from coterie.world import Link


def test_updates_are_applied_unchanged() -> None:
    messages = [Message(name, torch.tensor([float(i)]), 1.0) for i, name in enumerate("ba")]
    assert [row.tolist() for row in Push().combine(messages)] == [[0.0], [1.0]]


def test_peer_to_peer_synchronisation_is_rejected() -> None:
    context = RoundContext("a", ("a",), {"a": 1.0}, torch.zeros(1), None, StepContext())
    with pytest.raises(TrainingError, match="needs a parameter server"):
        next(Push().synchronize(Message("a", torch.zeros(1), 1.0), None, context))


def test_cost_does_not_depend_on_the_number_of_members() -> None:
    links = [Link("a", "b", 0.5, 100.0), Link("b", "c", 0.25, 200.0)]
    prices = [Push().price(Payload(100, summable=True), num, links) for num in (2, 3)]
    assert prices == [2 * (0.5 + 1.0)] * 2
    assert Push().price(Payload(100, summable=True), 1, []) == 0.0


@pytest.mark.parametrize("staleness", [0, -1, 2.0, True, None])
def test_invalid_staleness_is_rejected(staleness: object) -> None:
    with pytest.raises(StrategyError, match="`max_staleness` must be a positive integer"):
        Push(max_staleness=staleness)  # type: ignore[arg-type]
