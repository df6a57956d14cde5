"""A split run whose coordinator is killed ends with the weights of an undisturbed run."""

import os

import pytest

from coterie.config.job import load_job
from coterie.errors import CoterieError
from coterie.launch.start.choose_trainer import launch
from tests.support.private_network import private_network
from tests.support.split_runs import await_event, check_undisturbed, kill_coordinator, write_job

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_local_stages_that_python_started_resume_within_an_epoch(tmp_path):
    job, brake, starts = write_job(tmp_path, agents=2, checkpoint_every_s=1), tmp_path / "brake", []

    def show(event):
        if event["kind"] == "run":
            starts.append(event)
        if event["kind"] == "checkpoint" and brake.exists():
            kill_coordinator(os.getpid())
            brake.unlink()

    brake.touch()
    result = launch(load_job(job), tmp_path, None, show)
    assert result.exit_code == 0
    assert starts[1]["resumed_round"] > 0
    assert result.summary["samples_lost"] == result.summary["samples_repeated"] == 0
    assert not list(result.folder.glob("*.key"))
    check_undisturbed(result.folder, job)


@pytest.mark.slow
def test_a_joined_stage_returns_to_a_run_that_had_no_checkpoint(tmp_path):
    job = write_job(tmp_path, agents=1, checkpoint_every_s=1000)
    run, brake = tmp_path / "run", tmp_path / "brake"
    brake.touch()
    with private_network(tmp_path, "owner", "ann") as (owner, ann):
        command = owner.start("up", job, "--runs", tmp_path, "--listen", f"{owner.address}:0")
        endpoint = await_event(run, command, "run")["endpoint"]
        joined = ann.start("join", endpoint, "--key", run / "join.key", "--root", tmp_path)
        step = await_event(run, command, "work")
        kill_coordinator(command.process.pid)
        brake.unlink()
        assert (command.wait(), joined.wait()) == (0, 0), command.output + joined.output
        assert await_event(run, command, "run", step["seq"])["resumed_round"] == 0
        assert await_event(run, command, "summary")["shares"].keys() == {"agent-0", "ann"}
    check_undisturbed(run, job)


def test_a_refusal_has_none_of_the_output_of_the_users_code(tmp_path):
    job = load_job(write_job(tmp_path, agents=2), ["task.blocks=missing"])
    (code,) = tmp_path.glob("*.py")
    code.write_text(code.read_text() + "print('chatter')\n")
    with pytest.raises(CoterieError, match="missing") as refusal:
        launch(job, tmp_path, None, lambda event: None)
    assert "chatter" not in str(refusal.value)
    assert not (tmp_path / "run").exists()
