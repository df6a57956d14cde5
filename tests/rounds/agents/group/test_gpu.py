"""Members with a GPU, here one made of main memory, and members without learn together."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.rounds.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from tests.support.stand_in_gpu import GpuTensor, stand_in_gpu

STRATEGIES = {
    "chain(Reduce())": 1,
    "chain(Reduce(), Clip(0.01))": 1,
    "chain(ErrorFeedback(Stochastic()), Reduce())": 1,
    "chain(ErrorFeedback(PowerSGD(1)), Reduce())": 1,
    "chain(Reduce(Median()))": 1,
    "chain(Every(2), Prox(0.1), Reduce(), Outer(0.7, 0.9, nesterov=True))": 2,
    "chain(Every(2), Islands(1), Reduce(), Outer(1.0))": 2,
}


@pytest.fixture(autouse=True)
def _gpu() -> Iterator[None]:
    with stand_in_gpu("mps"):  # It is the most limited kind.
        yield


def linear() -> nn.Module:
    return nn.Linear(3, 2)


def normalised() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def pair(env: Any, gpus: str, *ids: str, model: Callable[[], nn.Module] = linear) -> Any:
    """a and b, of which some have a GPU."""

    def setup(name: str) -> LearnerSetup:
        task = Supervised("t", model, env.samples, env.samples)
        return LearnerSetup(task, torch.optim.Adam, device="mps" if name in gpus else "cpu")

    group = env.group("a", "b", setup=setup)
    group.send(env.membership(1, "a", "b", devices=ids))
    return group


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "gpus"), [*zip(STRATEGIES, cycle(["a", "ab"]))])
def test_they_learn_what_members_without_gpus_learn(env: Any, strategy: str, gpus: str) -> None:
    learned = []
    for each in ("", gpus):
        group = pair(env, each, model=normalised)
        group.send(env.block(1, 1, 32, strategy=strategy, every=STRATEGIES[strategy]))
        assert group.rounds() == [4 // STRATEGIES[strategy]] * 2
        learned += group.vectors()
    for vector_N in learned[1:]:
        torch.testing.assert_close(vector_N, learned[0])


@pytest.mark.parametrize("missing", ["a", "b"])
def test_a_missed_result_arrives_on_the_member_s_device(env: Any, missing: str) -> None:
    group = pair(env, "a")
    group.without_results = {missing}
    group.send(env.block(1, 1, 8))
    group.without_results = set()
    group.abort(missing)
    group.send(env.membership(2, "a", "b", at_once=True))
    assert group.rounds() == [1, 1]
    assert torch.equal(*group.vectors())


def test_gpus_connect_before_the_first_gradient_of_a_group(env: Any) -> None:
    group, sums = pair(env, "ab", "cuda 1", "cuda 2"), list[Tensor]()
    join = group.join

    def note(name: str, effect: Any, *given: Any) -> None:
        if name == "a" and isinstance(effect, effects.AllReduce):
            sums.append(effect.vector_N)
        join(name, effect, *given)

    group.join = note
    group.send(env.block(1, 1, 16))
    gradients = [each for each in sums if isinstance(each, GpuTensor)]
    assert [len(each) > 1 for each in gradients] == [False, True, True]
