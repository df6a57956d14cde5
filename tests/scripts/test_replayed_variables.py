"""Saving and restoring the variables of a script."""

import itertools
import logging
from collections.abc import Collection
from types import SimpleNamespace

import pytest
import torch

from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.scripts.user_loop.state.replayed_variables import ReplayedVariables
from coterie.scripts.user_loop.state.script_variables import ScriptVariables
from coterie.training.serialization import pack_state, unpack_state

KEY = SampleKey.generate()


class Script:
    def __init__(self, key=KEY, **values):
        self.model = values["model"] = torch.nn.Linear(2, 1)
        self.values, self.variables = values, ScriptVariables(None)
        self.variables.scopes["main"] = values, None
        self.replayed = ReplayedVariables(
            lambda: dict(self.model.named_parameters()), self.variables, key
        )

    def save(self):
        return pack_state(self.replayed.seal(self.replayed.save(self.variables)))

    def restore(self, data):
        return self.replayed.restore(unpack_state(data), self.variables, is_main=True)


def test_changes_are_restored_and_those_of_the_replay_are_undone():
    first = Script(total=0.0, history=[], num_bad=0, pid=1)
    second = Script(total=0.0, history=(history := []), num_bad=0, pid=2)
    first.values.update(total=2.5, history=[{"loss": 0.5}])
    first.model.weight.data += 1
    second.values["num_bad"] = 3
    assert not unpack_state(first.save())["tensors"]
    assert second.restore(first.save()).lost == []
    assert [second.values[name] for name in ("total", "num_bad", "pid")] == [2.5, 0, 2]
    assert history == [{"loss": 0.5}]


def test_an_iterator_is_lost_but_a_tracker_is_not_needed():
    class Tracker:
        __module__ = "logging"

        def __init__(self):
            self.num_rows, self.queue = 0, SimpleNamespace(log=logging.getLogger())

    first, second = (Script(ids=itertools.count(), tracker=Tracker()) for _ in "ab")
    next(first.values["ids"])
    first.values["tracker"].num_rows += 1
    assert second.restore(first.save()).lost == ["`ids`"]


def test_a_long_history_and_a_large_average_are_restored():
    first, second = (Script(history=[], average=torch.zeros(600, 600)) for _ in "ab")
    first.values["history"] += [(step, 0.5) for step in range(6000)]
    first.values["average"][17, 5] = 1
    assert second.restore(first.save()).lost == []
    assert second.values["history"] == first.values["history"]
    assert second.values["average"].equal(first.values["average"])


@pytest.mark.parametrize("key", [KEY, SampleKey(KEY.public)], ids=["shared", "withheld"])
def test_only_an_agent_with_the_key_can_read_samples(key):
    first, second = Script(history=[]), Script(key, history=[])
    secret = torch.tensor([1.25, 7.5, 3.75])
    first.values.update(
        rows=[secret], texts=["a patient's name"], history=[{"loss": 0.5}, (1, 2.0)]
    )
    data = first.save()
    assert secret.numpy().tobytes() not in data
    assert b"patient" not in data
    outcome = second.restore(data)
    assert second.values["history"] == first.values["history"]
    if key.private:
        assert second.values["rows"][0].equal(secret)
    assert outcome.withheld == ([] if key.private else ["`rows`"])
    assert outcome.inexact == ([] if key.private else ["`rows`", "`texts`"])


def test_saving_does_not_advance_a_progress_bar():
    class Bar(Collection):
        __module__ = "tqdm.std"
        __len__ = __iter__ = __contains__ = None

    script = Script()
    script.values["bar"] = Bar()
    assert Script().restore(script.save()).lost == []
