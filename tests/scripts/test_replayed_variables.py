"""The variables of a queued script that continues from a checkpoint."""

import itertools

import torch

from coterie.scripts.user_loop.state.replayed_variables import ReplayedVariables
from coterie.scripts.user_loop.state.script_variables import ScriptVariables
from coterie.training.serialization import pack_state, unpack_state


def start(**variables):
    model = variables["model"] = torch.nn.Linear(2, 1)
    return variables, ReplayedVariables(model, lambda: ScriptVariables(None), lambda: variables)


def test_changes_are_restored_and_those_of_the_replay_are_undone():
    first, saving = start(total=0.0, history=[], num_bad=0, pid=1)
    second, loading = start(total=0.0, history=(history := []), num_bad=0, pid=2)
    first.update(total=2.5, history=[{"loss": 0.5}])
    first["model"].weight.data += 1
    second["num_bad"] = 3
    loading.saved = unpack_state(pack_state(saving.state_dict()))
    assert not loading.saved["tensors"]
    assert loading.restore(is_main=True) == []
    assert [second[name] for name in ("total", "num_bad", "pid")] == [2.5, 0, 2]
    assert history == [{"loss": 0.5}]


def test_lost_values_are_named_and_a_batch_keeps_one_size():
    first, saving = start(ids=itertools.count())
    second, loading = start(ids=itertools.count())
    next(first["ids"])
    first.update(rows=torch.eye(4).to_sparse(), labels=torch.ones(4))
    second.update(rows=torch.eye(2).to_sparse(), labels=torch.ones(2))
    loading.saved = saving.state_dict()
    assert loading.restore(is_main=True) == ["`ids`", "`rows`"]
    assert len(second["labels"]) == 2


def test_another_agent_keeps_its_role():
    first, saving = start(num_bad=0)
    second, loading = start(num_bad=0)
    first.update(num_bad=2, saves=True)
    second.update(saves=False)
    loading.saved = saving.state_dict()
    loading.restore(is_main=False)
    assert (second["num_bad"], second["saves"]) == (2, False)
