"""A large model is synchronised with fewer copies, to the same numbers, whatever is aborted."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.cluster.transport.control import messages
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments as slices
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

STRATEGIES = [
    "chain(Reduce())",
    "chain(Fp16(), Reduce())",
    "chain(ErrorFeedback(Int8(block=8)), Reduce())",
    "diloco(2)",
    "chain(Every(2), ErrorFeedback(Int4(block=8)), Reduce(), Outer(0.7, 0.5))",
]
SHARES = {"a": 4, "b": 2, "c": 2}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.unused = nn.Linear(3, 1023), nn.Parameter(torch.ones(3))

    def forward(self, x: Tensor) -> Tensor:
        return self.used(x)


def group_of(env: Any, names: str) -> Any:
    task = Supervised("t", Net, env.samples, env.samples)
    setup = LearnerSetup(task, lambda parameters: torch.optim.AdamW(parameters, lr=0.1))
    group = env.group(*names, setup=lambda name: setup)
    group.send(env.membership(1, *names))
    return group


def rounds(env: Any, strategy: str, first: int, last: int, version: int = 1) -> messages.Block:
    every = 2 if "Every" in strategy or "diloco" in strategy else 1
    spans = ((8 * every * (first - 1), 8 * every * last),)
    return env.block(version, first, 0, strategy=strategy, every=every, spans=spans)


def small_result(env: Any, strategy: str) -> Tensor:
    group = group_of(env, "ab")
    group.send(rounds(env, strategy, 1, 2))
    return group.vectors()[0]


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "abc"])
@pytest.mark.parametrize(
    "strategy",
    [*STRATEGIES, "chain(Every(2, overlap=1), Fp16(), Reduce(), Outer(0.7, 0.5))"],
)
def test_a_large_model_learns_the_same_numbers(
    env: Any, monkeypatch: pytest.MonkeyPatch, strategy: str, names: str
) -> None:
    found = []
    for large_values in (slices.LARGE_VALUES, 100):
        monkeypatch.setattr(slices, "LARGE_VALUES", large_values)
        group, shares = group_of(env, names), {name: SHARES[name] for name in names}
        group.send(rounds(env, strategy, 1, 2).model_copy(update={"shares": shares}))
        group.send(messages.FinishSync(group_version=1))
        assert min(group.rounds()) >= 2
        found.append(torch.stack(group.vectors()))
    assert torch.equal(*found)
    assert torch.equal(group.workers["a"].learner.model.unused, torch.ones(3))  # no decay


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_nothing_spare_is_held_while_members_wait(
    env: Any, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    monkeypatch.setattr(slices, "LARGE_VALUES", 100)
    group = group_of(env, "ab")
    group.send(rounds(env, strategy, 1, 1))
    group.send(rounds(env, strategy, 2, 2), "a")
    worker, learner = group.workers["a"], group.workers["a"].learner
    assert worker.last_result.agreed_K is None
    if isinstance(group.waiting["a"], effects.StreamGradient):
        assert learner.next_send_buffer() is learner.next_send_buffer()
        return
    assert all(parameter.grad is None for parameter in learner.model.parameters())
    own = worker.pending.contribution
    assert own.update_N is own.payload or own.update_N.untyped_storage().nbytes() == 4


@pytest.mark.slow
@pytest.mark.parametrize("num_done", [0, 1, 2, 15, 16])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_round_that_is_aborted_for_one_member_ends_as_if_it_was_not(
    env: Any, monkeypatch: pytest.MonkeyPatch, strategy: str, num_done: int
) -> None:
    """b misses the answer to one operation: a slice, the last one, or the confirmation."""
    expected_N = small_result(env, strategy)
    monkeypatch.setattr(slices, "LARGE_VALUES", 100)
    group, num_answered = group_of(env, "ab"), 0
    submit = group.transport.submit

    def count_answers(name: str, call: Any) -> Any:
        nonlocal num_answered
        if (results := submit(name, call)) is not None:
            group.without_results = {"b"} if num_answered == num_done else set()
            num_answered += 1
        return results

    monkeypatch.setattr(group.transport, "submit", count_answers)
    group.send(rounds(env, strategy, 1, 2))
    monkeypatch.setattr(group.transport, "submit", submit)
    group.without_results = set()
    group.abort(*list(group.on_result))
    group.send(env.membership(2, "a", "b", at_once=True))
    group.send(rounds(env, strategy, 1, 2, version=2))
    assert group.rounds() == [2, 2]
    assert not any(m.has_restored_state for m in group.sent_by("b", messages.GroupFormed))
    assert all(torch.equal(expected_N, each) for each in group.vectors())
