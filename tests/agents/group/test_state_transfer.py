"""A member receives only what it lacks of another's state."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from coterie.agents.group import state_transfer
from coterie.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.transport.control import messages

WIDTH = 600
BASE_BYTES = 4 * WIDTH * WIDTH


def make_group(env: Any, names: str, is_frozen: bool = True) -> Any:
    """Members of a model with one wide layer; `sent_bytes` counts what they send each other."""

    def model() -> nn.Module:
        base = nn.Linear(WIDTH, WIDTH).requires_grad_(not is_frozen)
        return nn.Sequential(nn.Linear(3, WIDTH), base, nn.Linear(WIDTH, 2))

    class Counting(env.group):
        sent_bytes, damages = 0, False

        def join(self, name: str, effect: Any, on_result: Any) -> None:
            if isinstance(effect, effects.SendTensor):
                self.sent_bytes += effect.vector_N.nbytes
                if self.damages and effect.vector_N.nbytes > 10_000:
                    effect.vector_N[-1] ^= 1
            super().join(name, effect, on_result)

    setup = LearnerSetup(Supervised("t", model, env.samples, env.samples), torch.optim.Adam)
    return Counting(*names, setup=lambda name: setup)


def train_pair(env: Any, group: Any, **fields: Any) -> None:
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 16, **fields), "a", "b")


def assert_equal_weights(group: Any) -> None:
    first, *others = (worker.learner.weights() for worker in group.workers.values())
    assert all(torch.equal(first[name], other[name]) for other in others for name in first)


def test_a_newcomer_is_not_sent_the_frozen_weights(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    group.send(env.membership(2, "a", "b", "c"))
    assert 0 < group.sent_bytes < BASE_BYTES / 10
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()
    assert_equal_weights(group)


def test_a_state_is_sent_in_blocks(env: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "BLOCK_BYTES", 1001)
    group = make_group(env, "abc")
    train_pair(env, group)
    group.send(env.membership(2, "a", "b", "c"))
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()


@pytest.mark.parametrize(
    ("fields", "num_vectors"),
    [({}, 3), ({"strategy": "diloco-int8(2)", "every": 2}, 4)],  # with an outer momentum
)
def test_parameters_and_each_moment_are_sent_once(env: Any, fields: Any, num_vectors: int) -> None:
    group = make_group(env, "abc", is_frozen=False)
    train_pair(env, group, **fields)
    group.send(env.membership(2, "a", "b", "c"))
    assert group.sent_bytes == pytest.approx(num_vectors * BASE_BYTES, rel=0.05)
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()


@pytest.mark.parametrize("odd", "abc")
def test_other_frozen_weights_are_replaced_by_those_of_the_majority(env: Any, odd: str) -> None:
    group = make_group(env, "abc")
    right = group.workers[odd].learner.model[1].weight.clone()
    group.workers[odd].learner.model[1].weight.add_(1.0)
    group.send(env.membership(1, "a", "b", "c"))
    assert group.sent_bytes == pytest.approx(BASE_BYTES, rel=0.05)
    assert torch.equal(group.workers[odd].learner.model[1].weight, right)
    assert_equal_weights(group)


def test_nothing_is_sent_at_first_nor_in_a_group_that_only_probes(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    group.send(env.membership(2, "a", "b", "c", only_probes=True))
    assert (group.sent_bytes, group.rounds()) == (0, [2, 2, 0])


def test_a_damaged_state_is_refused(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    group.damages = True
    group.send(env.membership(2, "a", "b", "c"))
    (failure,) = group.sent_by("c", messages.RunFailed)
    assert "The state of a was damaged" in failure.reason
