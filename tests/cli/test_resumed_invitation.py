"""A resumed run invites as it did before, and other runs only mention the paired machines."""

from functools import partial

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.cli.training import train
from coterie.cluster.transport.pairing.exchange import Identity
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys
from coterie.config.job import dump_job
from coterie.launch import train as python_train
from coterie.launch.result import RunResult
from coterie.tasks import digits

MENTION = "To train on your paired machine laptop too"


@pytest.fixture
def launched(desk, monkeypatch):
    """Return a function that gives the job with which a command would start, and stores it."""
    jobs = []
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_FORK", "off")
    monkeypatch.setattr(train, "run_job", lambda job, *_, **__: jobs.append(job))
    desk.job()

    def launch(words):
        result = CliRunner().invoke(app, words.split())
        assert result.exit_code == 0, result.output
        (folder := desk.folder / "runs" / jobs[-1].name).mkdir(parents=True, exist_ok=True)
        (folder / "job.yaml").write_text(dump_job(jobs[-1]))
        return jobs[-1]

    return launch


def offer_of(job):
    return job.agents.invited, job.agents.remote, job.listen, job.share_data, job.agents.ship


@pytest.mark.parametrize(
    "resume", ["train job.yaml --resume", "train runs/small/job.yaml --resume-from runs/small"]
)
@pytest.mark.parametrize(
    "options", ["", "--no-share-data --set agents.ship=false", "--listen 127.0.0.1:7500"]
)
def test_a_resumed_run_invites_and_offers_what_it_did_before(launched, resume, options):
    first = launched(f"train job.yaml --invite {options}")
    assert first.agents.invited
    assert offer_of(launched(resume)) == offer_of(first)


def test_the_options_of_a_resume_replace_those_of_the_invitation(launched):
    launched("train job.yaml --invite")
    resumed = launched("train job.yaml --resume --no-share-data --listen 127.0.0.1:7500")
    assert offer_of(resumed) == (True, 1, "127.0.0.1:7500", False, True)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("", "job.yaml --resume"),
        ("--invite", "job.yaml"),
        ("--invite", "job.yaml --resume --no-invite"),
        ("--invite --agents 0", "runs/small/job.yaml --resume --no-invite"),
    ],
)
def test_other_runs_stay_on_loopback(launched, first, second):
    launched(f"train job.yaml {first}")
    assert offer_of(launched(f"train {second}"))[:3] == (None, 0, "127.0.0.1:0")


def test_a_new_run_from_the_job_file_of_an_inviting_run_does_not_invite(launched):
    launched("train job.yaml --invite")
    assert not launched("train runs/small/job.yaml").agents.invited


@pytest.fixture
def paired(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    keys = PinnedKeys(own=OwnKey.make(True), peer_certificate=OwnKey.make(False).certificate)
    pairing = StoredPairing(id="ab", peer=Identity(name="laptop"), keys=keys, role="agent")
    PairingStore().add(pairing)
    return pairing


@pytest.fixture
def train_digits(tmp_path, monkeypatch):
    """Return `coterie.train` for a run that only stores its job."""

    def launch(job, runs, resume, show, setups):
        (tmp_path / "job.yaml").write_text(dump_job(job))
        return RunResult(tmp_path, 0, {"job": job})

    monkeypatch.setattr(python_train, "launch", launch)
    task = coterie.Supervised("digits", digits.model, digits.train_set, digits.test_set)
    return partial(coterie.train, task, partial(torch.optim.SGD, lr=0.1), 8, {"steps": 1})


@pytest.mark.parametrize(("options", "is_mentioned"), [([], True), (["--no-invite"], False)])
def test_a_command_mentions_an_idle_paired_machine(
    paired, desk, monkeypatch, options, is_mentioned
):
    monkeypatch.setenv("COTERIE_FORK", "off")
    result = RunResult(desk.folder, 0, {})
    monkeypatch.setattr("coterie.launch.start.choose_trainer.launch", lambda *_, **__: result)
    output = CliRunner().invoke(app, ["train", str(desk.job()), *options]).output
    assert (f"{MENTION}, add --invite." in output) == is_mentioned


def test_a_busy_machine_is_not_mentioned(paired, train_digits, capsys):
    train_digits()
    assert f"{MENTION}, pass invite=True." in capsys.readouterr().out
    with PairingStore().inviting_at(7500):
        train_digits()
    PairingStore().mark_busy(paired)
    train_digits()
    assert MENTION not in capsys.readouterr().out


def test_a_python_run_invites_and_does_so_again_when_it_is_resumed(train_digits):
    first = train_digits(invite=True, listen="127.0.0.1:7500", share_data=False, agents=0)
    assert offer_of(first.summary["job"])[:4] == (True, 1, "127.0.0.1:7500", False)
    assert first.summary["job"].agents.local == 0
    assert offer_of(train_digits(resume=first).summary["job"]) == offer_of(first.summary["job"])
    assert not train_digits(resume=first, invite=False).summary["job"].agents.remote
