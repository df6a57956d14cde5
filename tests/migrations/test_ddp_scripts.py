"""A run in which agents shared the batches of a DDP script continues on real ranks."""

import shutil

import pytest
import torch
from safetensors.torch import load_file

from coterie.migrations.ddp_scripts import migrate_ranks_start, migrate_script_meta
from coterie.migrations.jobs import migrate_job
from coterie.training.serialization import pack_state, unpack_state
from tests.support.followed_ranks import Attempt
from tests.support.stored_runs import COMPAT

PROJECT = COMPAT / "version_3" / "ddp"
CHECKPOINT = PROJECT / "runs" / "train" / "checkpoints" / "step-7"
STATE_FILE = "state/agent-1.safetensors"


@pytest.mark.parametrize(
    ("script", "key", "has_real_ranks"),
    [
        ({"path": "a.py"}, "ddp start", True),
        ({"path": "a.py"}, "0.0", False),
        ({"launcher": "torchrun"}, "", True),
        ({"launcher": "python"}, "", False),
        (None, "", False),
    ],
)
def test_only_scripts_for_torchrun_get_real_ranks(script, key, has_real_ranks):
    meta = migrate_script_meta({"job": {"script": script, "ranks": 2}}, [{"key": key}])
    assert meta.get("has_real_ranks", False) == has_real_ranks
    assert migrate_script_meta(meta, []) == meta


def test_a_state_between_epochs_names_the_epoch_of_its_last_step():
    state = unpack_state((CHECKPOINT / STATE_FILE).read_bytes())
    state["private"]["num_epoch_steps"] = 0
    start = migrate_ranks_start(state)
    assert (start["epoch"], start["num_epoch_steps"]) == (0, None)
    assert [is_ahead for _, is_ahead in start["schedulers"]] == [True]


def resume(folder, text, checkpoint=CHECKPOINT, **settings):
    (script := folder / "train.py").write_text(
        text.replace('"gloo"', '"gloo", __import__("os").environ["TEST_STORE"]')
    )
    return Attempt(folder / "run", script, checkpoint, is_restart=True, began_s=1.0, **settings)


@pytest.mark.slow
@pytest.mark.processes
def test_the_continued_run_can_be_resumed_again(tmp_path):
    first = resume(tmp_path, (PROJECT / "train.py").read_text(), until={"steps": 12}).succeed()
    assert first.reports("progress")[-1]["num_epochs"] == pytest.approx(2.4)
    second = first.resumed(tmp_path / "again", skips=True).succeed()
    assert not second.reports("warning")
    torch.testing.assert_close(
        load_file(second.cwd / "final.safetensors"), load_file(PROJECT / "torchrun.safetensors")
    )


@pytest.mark.slow
@pytest.mark.processes
def test_counters_and_a_schedule_of_steps_continue(tmp_path):
    state = unpack_state((CHECKPOINT / STATE_FILE).read_bytes())
    counter = {"value": 6, "is_loop_index": False, "stride": 1, "scope": "run"}
    state["private"]["script"]["counters"] = [(("__main__", "step"), counter)]
    state["private"]["scheduler"]["every"] = "step"
    state["private"]["scheduler"]["inner"]["last_epoch"] = 7
    checkpoint = shutil.copytree(CHECKPOINT, tmp_path / "checkpoint")
    (checkpoint / STATE_FILE).write_bytes(pack_state(state))
    text = (PROJECT / "train.py").read_text()
    text = text.replace("    scheduler.step()", "        scheduler.step(); step += 1")
    text = f"step = 0\n{text}print('counted', step, scheduler.last_epoch)"
    run = resume(tmp_path, text, checkpoint)
    assert run.succeed().output.count("counted 20 20") == 2


@pytest.mark.slow
@pytest.mark.processes
def test_rank_0_may_evaluate_after_the_epochs_that_local_steps_skip(tmp_path):
    text = (PROJECT / "train.py").read_text()
    evaluation = "    dist.get_rank() or model.eval().train()\n"
    text = text.replace("    scheduler.step()\n", f"    scheduler.step()\n{evaluation}")
    run = resume(tmp_path, text, strategy="local-sgd(4)", skips=True).succeed()
    assert run.reports("progress")[-1]["num_steps"] == 20


@pytest.mark.parametrize(("launcher", "mode"), [("torchrun", "auto"), ("python", "shared-batches")])
def test_the_stored_job_of_a_script_for_torchrun_no_longer_shares_batches(launcher, mode):
    job = {"script": {"launcher": launcher}, "script_mode": "shared-batches"}
    assert migrate_job(job)["script_mode"] == mode
