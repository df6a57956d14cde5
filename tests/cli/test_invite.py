"""What `--invite` changes in a job and on the screen, and what `join` refuses at once."""

import io

import pytest
from rich.console import Console
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.job import load_job, parse_job
from coterie.launch.display import invite_codes
from coterie.launch.jobs.open_job import ONE_DAY_S, inviting_job
from coterie.monitor.screen import LiveScreen
from coterie.transport.control.key_files import write_key_files
from tests.support.desk import JOB

FEDERATED = {"agents": None, "strategy": None, "until": {"rounds": 1}}


def test_an_inviting_job_listens_waits_and_offers_code_and_data(desk):
    job = inviting_job(load_job(desk.job()), [])
    assert (job.listen, job.share_data, job.agents.ship) == ("*:0", True, True)
    assert (job.agents.local, job.agents.remote, job.agents.join_timeout_s) == (2, 1, ONE_DAY_S)


def test_inviting_keeps_what_the_user_has_set(desk):
    keys = ["listen=127.0.0.1:7000", "agents.ship=false", "agents.join_timeout_s=5"]
    job = inviting_job(load_job(desk.job(share_data=False), keys), keys)
    assert (job.listen, job.share_data, job.agents.ship) == ("127.0.0.1:7000", False, False)
    assert job.agents.join_timeout_s == 5


def test_a_split_model_waits_for_one_agent_per_stage():
    task = {**JOB["task"], "blocks": "layers", "stages": 3}
    job = parse_job({**JOB, "task": task, "agents": 1, "strategy": "auto"})
    assert inviting_job(job, []).agents.remote == 2
    assert inviting_job(job, [], has_local_agents=False).agents.remote == 3


def test_a_resumed_federation_invites_only_the_remaining_guests(desk):
    job = inviting_job(load_job(desk.job(**FEDERATED, federation={"guests": ["ann", "bob"]})), [])
    assert not job.share_data
    assert not job.agents.ship
    write_key_files(desk.folder, ["ann", "bob"])
    invite_codes._make_inviter(job, desk.folder, len).skip_guest("ann")
    assert invite_codes._make_inviter(job, desk.folder, len).refresh().guest == "bob"


def test_the_live_screen_shows_the_code_on_a_short_terminal():
    output = io.StringIO()
    screen = LiveScreen(Console(file=output, force_terminal=True, height=2, _environ={}))
    screen.header = "coterie join 7-maple-river"
    screen._live.refresh()
    screen.close()
    assert "7-maple-river" in output.getvalue()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("join", "Name the run"),
        ("join 7 mapel river", "Did you mean 'maple'?"),
        ("join 7-maple", "a code such as"),
        ("join 7-maple-river", "COTERIE_DISCOVERY is off"),
        ("join 7-maple-river --at lab", "is not HOST:PORT"),
        ("join 7-maple-river --stay --data a.yaml", "Remove --stay"),
        ("join lab:7000 --key join.key --stay", "need a code"),
        ("join --stay", "not paired"),
        ("join --stay --accept-code", "stored with each pairing"),
        ("pairings --revoke laptop", "no pairing with laptop"),
        ("federate job.yaml --simulate --invite", "no real guests"),
        ("serve small --engine ray --invite", "machines from the cluster"),
    ],
)
def test_mistakes_are_refused_before_any_connection(command, message, tmp_path):
    result = CliRunner().invoke(app, command.split(), env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert result.exit_code == 2
    assert message in result.output
