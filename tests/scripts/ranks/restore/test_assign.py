"""Captured changes give a restarted script the values and the aliases that it had."""

import builtins
import copy
import random
import sys
from collections import Counter, defaultdict, deque
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from coterie.scripts.ranks.restore.assign import Assignment
from coterie.scripts.ranks.restore.capture import Capture, State
from coterie.training.serialization import pack_state, unpack_state


def restarted(build, train, skip=lambda _: None, lost=()):
    """Return the variables of a script that has trained, and of one that was restored."""
    first, second = SimpleNamespace(**build()), SimpleNamespace(**build())
    starts = [Capture({"": each}).as_start(copies_tensors=True) for each in (first, second)]
    train(first), skip(second)
    saved = State(**unpack_state(pack_state(vars(Capture({"": first}, starts[0]).changes()))))
    assignment = Assignment(Capture({"": second}, starts[1]), saved)
    assignment.restore("", second)
    assert [path[1:] for path in assignment.lost] == [*lost]
    return first, second


@pytest.mark.parametrize(
    "value",
    [
        float("nan"),
        np.float32(0.1),
        np.arange(6).reshape(2, 3).T[::-1],
        torch.ones(3, 2, dtype=torch.bfloat16)[:1, 0],
        torch.zeros(0),
        torch.Size([2]),
        Path("best.pt"),
        {1: "a", "1": (True, [1.0]), (0, "x"): {2}},
        Counter("aab"),
        defaultdict(list, loss=[torch.tensor(1.0)]),
        deque([1, 2], maxlen=2),
        SimpleNamespace(best=1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_new_value_keeps_its_type(value):
    _, second = restarted(lambda: {"other": deque(maxlen=2)}, lambda s: setattr(s, "x", value))
    assert repr(second.x) == repr(value)


def test_settings_that_training_did_not_change_keep_their_new_values():
    epochs = iter([3, 9])
    _, second = restarted(
        lambda: {"args": {"epochs": next(epochs), "step": 0}}, lambda s: s.args.update(step=5)
    )
    assert second.args == {"epochs": 9, "step": 5}


def test_changes_of_skipped_epochs_are_undone():
    _, second = restarted(lambda: {"x": torch.zeros(1)}, lambda _: None, lambda s: s.x.add_(1))
    assert second.x == 0


def test_aliases_are_those_of_the_saved_script():
    def train(s):
        s.best, s.last, s.views = {"loss": 1}, {"loss": 2}, s.model.state_dict()

    def skip(s):
        s.best = s.last = {"loss": 7}

    _, second = restarted(lambda: {"model": nn.Linear(1, 1)}, train, skip)
    assert (second.best, second.last) == ({"loss": 1}, {"loss": 2})
    assert second.views["bias"].data_ptr() == second.model.bias.data_ptr()


def test_a_view_of_the_data_is_not_overwritten():
    _, second = restarted(
        lambda: {"data": torch.arange(4)},
        lambda s: setattr(s, "x", s.data[2:]),
        lambda s: setattr(s, "x", s.data[:2]),
    )
    assert (second.data.tolist(), second.x.tolist()) == ([0, 1, 2, 3], [2, 3])


def test_a_copy_of_the_model_that_was_made_during_training_is_created():
    def train(s):
        s.teacher = copy.deepcopy(s.model)

    first, second = restarted(lambda: {"model": nn.TransformerEncoderLayer(2, 1, 2, 0.0)}, train)
    inputs = torch.randn(3, 1, 2)
    assert torch.equal(second.teacher(inputs), first.teacher(inputs))
    assert not torch.equal(second.teacher.linear1.weight, second.model.linear1.weight)


def test_generators_and_closures_continue():
    def build():
        count, python, numpy = 0, random.Random(0), np.random.default_rng(0)

        def draw():
            nonlocal count
            return (count := count + 1), python.random(), numpy.random()

        draw.__module__ = "__main__"
        return {"draw": draw}

    first, second = restarted(build, lambda s: s.draw())
    assert first.draw() == second.draw()


def test_only_changed_values_are_reported_as_lost():
    restarted(lambda: {"a": iter([1, 2]), "b": iter([1, 2])}, lambda s: next(s.a), lost=["a"])


def test_changes_in_a_container_that_is_too_large_are_reported():
    def train(s):
        s.weights.update(dict.fromkeys(range(100), 2.0))

    restarted(lambda: {"weights": dict.fromkeys(range(9000), 1.0)}, train, lost=["weights"])


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
def test_frozen_dicts_are_restored():
    frozen = builtins.frozendict

    def train(s):
        s.best, s.last = frozen(loss=0.5), frozen(step=3)
        s.logs["losses"].append(0.5)

    first, second = restarted(lambda: {"best": frozen(loss=9.0), "logs": frozen(losses=[])}, train)
    assert repr(sorted(vars(second).items())) == repr(sorted(vars(first).items()))
