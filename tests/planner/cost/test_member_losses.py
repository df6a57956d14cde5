"""An agent is named only if its loss stays above that of agents with a similar batch."""

import random

from coterie.planner.cost.member_losses import MemberLosses


def named(agents, noise=0.05):
    """Return all agents that are ever named, given each one's factor of the loss and its batch."""
    losses = MemberLosses()
    chance = random.Random(0)
    found = set()
    for number in range(2000):
        for name, (factor, batch) in agents.items():
            loss = factor * chance.lognormvariate(0, noise) / (1 + number)
            losses.add(name, (number, number), loss, batch)
        found |= losses.high(agents).keys()
    return found


def test_a_lasting_excess_is_named_even_between_two_agents():
    assert named({"a": (1.0, 16), "b": (1.3, 16)}) == {"b"}


def test_noisy_losses_name_nobody():
    assert not named(dict.fromkeys("abcd", (1.0, 2)), noise=1.0)


def test_an_agent_that_is_often_a_little_higher_and_sometimes_far_lower_is_not_named():
    losses = MemberLosses()
    for number in range(100):
        losses.add("a", (number, number), 1.0, 16)
        losses.add("b", (number, number), 1.3 if number % 4 else 1.3**-3, 16)
        assert not losses.high("ab")


def test_another_batch_size_may_have_another_loss():
    assert not named({"a": (1.0, 32), "b": (1.0, 32), "c": (2.0, 4)})


def test_losses_that_may_be_negative_are_not_compared():
    assert not named({"a": (-2.0, 16), "b": (-1.0, 16), "c": (1.0, 16)})
