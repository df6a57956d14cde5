"""What `--invite` changes in a job and on the screen, and what `join` refuses at once."""

import io
import queue
import re
from contextlib import closing

import pytest
from rich.console import Console
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.machines.join_code import obtain_key
from coterie.cluster.transport.control.key_files import write_key_files
from coterie.cluster.transport.control.port_forwarder import PortForwarder, open_listen_socket
from coterie.config.job import load_job, parse_job
from coterie.errors import JobError
from coterie.launch.display import invite_codes
from coterie.launch.jobs.open_job import ONE_DAY_S, inviting_job
from coterie.monitor.screen import LiveScreen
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


@pytest.mark.parametrize(
    ("keys", "start_early"),
    [([], True), (["agents.remote=3"], None), (["agents.start_early=false"], False)],
)
def test_an_inviting_job_waits_for_slow_loaders_only_on_request(desk, keys, start_early):
    job = inviting_job(load_job(desk.job(), keys), keys)
    resumed = inviting_job(job, [])
    assert job.agents.start_early is resumed.agents.start_early is start_early


def test_a_split_model_waits_for_one_agent_per_stage():
    task = {**JOB["task"], "blocks": "layers", "stages": 3}
    job = parse_job({**JOB, "task": task, "agents": 1, "strategy": "auto"})
    assert inviting_job(job, []).agents.remote == 2
    assert inviting_job(job, [], has_local_agents=False).agents.remote == 3


def test_a_split_run_does_not_advise_an_option_that_it_refuses(desk):
    job = inviting_job(load_job(desk.job()), [])
    assert "--no-share-data" in invite_codes._describe_sharing(job, is_split=False)[0]
    assert invite_codes._describe_sharing(job, is_split=True) == []


def test_a_resumed_federation_invites_only_the_remaining_guests(desk):
    job = inviting_job(load_job(desk.job(**FEDERATED, federation={"guests": ["ann", "bob"]})), [])
    assert not job.share_data
    assert not job.agents.ship
    write_key_files(desk.folder, ["ann", "bob"])
    invite_codes._make_inviter(job, desk.folder, len).skip_guest("ann")
    assert invite_codes._make_inviter(job, desk.folder, len).refresh().guest == "bob"


@pytest.mark.parametrize(
    ("command", "slow_part"),
    [
        ("train rows.csv --label y", "launch.jobs.command_job.write_data_job"),
        ("finetune model rows.csv", "cli.training.finetune.write_job"),
        ("run script.py", "launch.start.choose_trainer.launch"),
    ],
)
def test_the_code_is_printed_before_anything_is_loaded(command, slow_part, tmp_path, monkeypatch):
    def load(*args, **options):
        raise JobError("Loading has begun.")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_FORK", "off")
    monkeypatch.setattr(f"coterie.{slow_part}", load)
    (tmp_path / "rows.csv").write_text("x,y\n1,0\n")
    (tmp_path / "script.py").write_text("import coterie\n")
    name, *rest = command.split()
    result = CliRunner().invoke(app, [name, "--invite", "--listen", "127.0.0.1:0", *rest])
    assert "Loading has begun." in result.stderr
    assert "coterie join " in result.stdout


@pytest.mark.parametrize("is_command_right", [True, False])
def test_the_run_takes_over_the_port_and_code_of_an_early_invitation(desk, is_command_right):
    job = inviting_job(load_job(desk.job()), [])
    write_key_files(desk.folder, [])
    commands = queue.Queue()

    def write(_, lines):
        if found := re.search(r"join (\S+) --at (\S+)", "".join(lines)):
            commands.put(found.groups())

    with (
        invite_codes.inviting_early("127.0.0.1:0", is_command_right, write),
        invite_codes.inviting(job, len, write, lambda *_: []) as show,
        closing(PortForwarder(open_listen_socket("127.0.0.1:0"), control_port=0)) as port,
    ):
        code, at = commands.get_nowait()
        assert port.endpoint == at
        show({"kind": "run", "endpoint": at, "folder": desk.folder})
        if not is_command_right:  # It lacks --accept-code.
            code, at = commands.get(timeout=30)
        assert obtain_key(code, at, "laptop", waits=False).key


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
