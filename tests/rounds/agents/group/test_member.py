"""The state of a member, between one order and the next."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from coterie.runs.checkpoints import file_data


def member(env: Any) -> Any:
    return env.group("a").workers["a"]


def test_the_digest_covers_shared_parameters_only(env: Any) -> None:
    mine = member(env)
    mine.adopt_strategy("chain(Only('weight'), Reduce())")
    before, vector_N = mine.digest(), mine.learner.vector()
    vector_N[-1] += 1.0  # of the bias
    mine.learner.load_vector(vector_N)
    assert mine.digest() == before
    vector_N[0] += 1.0
    mine.learner.load_vector(vector_N)
    assert mine.digest() != before


def test_another_strategy_begins_at_the_global_parameters(env: Any) -> None:
    mine = member(env)
    mine.adopt_strategy("diloco(2)")
    agreed_N = mine.global_params().clone()
    mine.learner.load_vector(agreed_N + 1.0)
    mine.adopt_strategy("all-reduce")
    assert mine.global_params_N is None
    assert torch.equal(mine.learner.vector(), agreed_N)


def test_the_strategy_s_memory_outlives_another_quorum(env: Any) -> None:
    mine, strategy = (
        member(env),
        "chain(Every(2), Reduce(transport='server', quorum={}), Outer(0.7, 0.9))",
    )
    mine.adopt_strategy(strategy.format(3))
    global_params_N, memory = mine.global_params_N, mine.memory
    mine.adopt_strategy(strategy.format(2))
    assert mine.strategy.exchange.quorum == 2
    assert mine.global_params_N is global_params_N
    assert mine.memory is memory


@pytest.mark.parametrize("strategy", ["all-reduce", "diloco-int8(1)", "streaming-diloco(4, 2, 1)"])
def test_state_files_do_not_change_while_their_member_goes_on(env, strategy, monkeypatch):
    group = env.pair()
    group.send(env.block(1, 1, 16, strategy=strategy))
    mine = group.workers["a"]
    before = mine.snapshot().files("a")
    monkeypatch.setattr(file_data, "MAX_MEMORY_BYTES", 0)
    spooled = mine.snapshot().files("a")
    group.send(env.block(1, 3, 32, strategy=strategy))
    monkeypatch.undo()
    assert mine.snapshot().files("a") != before
    assert {name: b"".join(data.blocks()) for name, data in spooled.items()} == before


def test_a_parameter_of_two_names_is_saved_as_agreed_by_both(env: Any) -> None:
    mine = member(env)
    mine.learner.model.alias = mine.learner.model.weight
    mine.adopt_strategy("diloco(2)")
    mine.learner.load_vector(mine.learner.vector() + 1.0)  # a local step
    weights = mine.snapshot().weights
    assert torch.equal(weights["alias"], weights["weight"])
    assert torch.equal(weights["weight"].reshape(-1), mine.global_params()[:6])
