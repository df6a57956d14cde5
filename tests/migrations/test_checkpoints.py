"""The states in stored checkpoints get the entries that their owners now expect."""

from pathlib import Path

import pytest
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from coterie.migrations import checkpoints
from coterie.tasks.reinforcement.evaluation_schedule import EvaluationSchedule
from coterie.training.serialization import unpack_state
from coterie.training.sharded_state import ShardedState

STORED = Path(__file__).parents[1] / "compat"


def stored_learner(run):
    path = min((STORED / run).glob("checkpoints/*/state/*.safetensors"))
    return unpack_state(path.read_bytes())["private"]


def test_a_learner_of_format_1_keeps_its_random_state():
    stored = stored_learner("version_1/digits/runs/digits")
    state = checkpoints.migrate_learner(stored, ["bias"])
    assert state["draws"]["torch"] is stored["draws"]
    assert (state["trained"], state["num_epoch_steps"]) == (["bias"], 0)
    assert checkpoints.migrate_learner(state, ["other"]) == state


def test_a_current_learner_is_unchanged():
    stored = stored_learner("version_5_queue_2/tables/runs/sales")
    assert checkpoints.migrate_learner(stored, ["other"]) == stored


@pytest.mark.parametrize(
    "run", ["version_1/digits/runs/digits", "version_3/chat/runs/split"], ids=["whole", "split"]
)
def test_a_checkpoint_opens_as_a_split_model(run):
    state = ShardedState.open(min((STORED / run).glob("checkpoints/*")))
    assert state.trainer["other_param_groups"] == []


def test_a_policy_without_evaluations_has_not_seen_its_first_returns():
    state = checkpoints.migrate_evaluations(stored_learner("version_2/pole/runs/pole"))
    assert not EvaluationSchedule(**state).has_seen_start


def test_the_scheduler_of_a_script_of_format_1_is_its_only_one():
    stored = stored_learner("version_1/loop/runs/train")["scheduler"]
    added = {"takes_value": False, "num_calls": 0, "is_ahead": False, "others": []}
    assert checkpoints.migrate_script_schedules(stored) == stored | added


@pytest.mark.parametrize("is_plateau", [False, True])
def test_only_a_plateau_scheduler_took_a_value(is_plateau):
    sgd = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    inner = ReduceLROnPlateau(sgd) if is_plateau else StepLR(sgd, 1)
    state = checkpoints.migrate_script_schedules({"inner": inner.state_dict()})
    assert state["takes_value"] == is_plateau


def test_a_loop_keeps_what_it_has_saved():
    stored = stored_learner("version_3/ddp/runs/train")["script"]
    step = stored["step"] | {"indices": [], "site": 0, "number": 1}
    added = {"loop_starts": {}, "assigned": [], "running": [], "step": step}
    assert checkpoints.migrate_script_loop(stored) == stored | added


@pytest.mark.parametrize("scheduler", [{"last_epoch": 2}, [{"last_epoch": 2}]])
def test_a_saved_file_has_a_list_of_schedulers(scheduler):
    state = checkpoints.migrate_saved_file({"scheduler": scheduler})
    assert state == {"scheduler": [{"last_epoch": 2}]}


def test_only_missing_entries_are_filled_in():
    assert checkpoints.migrate_federation_meta({}, {"w": 1}) == {"frozen": {"w": 1}}
    assert checkpoints.migrate_federation_meta({"frozen": {}}, {"w": 1}) == {"frozen": {}}
    progress = checkpoints.migrate_lightning_progress({"folder": "then"}, "now")
    assert progress == {"folder": "then", "has_parts": False}
    buffer = checkpoints.migrate_replay_buffer({"priorities": [1.0, 2.0]})
    assert (buffer["gaps"], buffer["ages"]) == ([0, 0], [])
    assert checkpoints.migrate_table_collector({"visits": 3}) == {"visits": 3, "allowed": {}}
    assert checkpoints.migrate_episodes({}) == {}
