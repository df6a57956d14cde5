"""The options and the debug log that several commands share."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import typer
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.machines.machine_options import use_device
from coterie.cli.training import train
from coterie.config.job import parse_job
from coterie.config.yaml_io import read_yaml
from coterie.machine.compute import devices
from coterie.machine.limits.resources import Gpu
from coterie.pool.queue import Queue


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.job(agents=None)
    Path("loop.py").write_text("import coterie\ncoterie.join()\n")
    with mock.patch.dict(os.environ):
        yield


def command(line, code=0):
    result = CliRunner().invoke(app, line.split())
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def started_job(line):
    with mock.patch.object(train, "run_job") as run_job, mock.patch.object(train, "fork_server"):
        command(line)
    return run_job.call_args.args[0]


def test_train_sets_the_same_keys_directly_and_in_the_queue():
    line = "train job.yaml --lr 1e-5 --batch 6 --steps 7"
    command(f"submit {line}")
    for job in started_job(line), parse_job(read_yaml(Queue().get(1).submission.job, "job")):
        assert (job.optimizer.kwargs["lr"], job.batch, job.until["steps"]) == (1e-5, 6, 7)


def test_a_dry_run_tries_the_loss_and_starts_nothing():
    assert "is valid" in command("train job.yaml --dry-run")
    assert "Identity" in command("train job.yaml --dry-run --set task.model=torch.nn:Identity", 2)
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    "line", ["train {} job.yaml", "run {} loop.py", "run --agents 0 {} loop.py"]
)
def test_listen_admits_machines_but_offers_them_no_files(line):
    job = started_job(line.format("--listen [::1]:7000"))
    assert (job.listen, job.agents.remote) == ("[::1]:7000", 1)
    assert not job.share_data
    assert not job.agents.ship


def test_an_invitation_keeps_the_address():
    assert started_job("run --invite --listen 127.0.0.1:7000 loop.py").listen == "127.0.0.1:7000"


def test_up_leaves_a_later_device_to_the_script():
    job = started_job("up --listen 127.0.0.1:0 loop.py --device tpu")
    assert job.script.args == ["--device", "tpu"]


@pytest.mark.parametrize(("name", "visible"), [("cuda:1", "5"), ("cuda", "3,5"), ("cpu", "-1")])
def test_a_device_counts_among_the_visible_gpus(monkeypatch, name, visible):
    os.environ["CUDA_VISIBLE_DEVICES"] = "3,5"
    found = devices.Devices("cuda", (Gpu("T4", 1 << 30),) * 2)
    monkeypatch.setattr(devices, "find_devices", lambda: found)
    use_device(name)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == visible
    assert os.environ["COTERIE_DEVICE"] == name.partition(":")[0]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("train job.yaml --lr 0", "positive"),
        ("train job.yaml --device cuda:99", "no device"),
        ("join 127.0.0.1:1 --device gpu", "no device"),
        ("join --stay --device cpu", "Remove --device"),
        ("train job.yaml --dry-run --continue", "starts no run"),
        ("run --continue --resume --agents 0 --listen 127.0.0.1:0 loop.py", "resume"),
        ("submit train job.yaml --dry-run", "support --dry-run"),
        ("submit train job.yaml --device cpu", "support --device"),
        ("submit run --continue loop.py", "support --continue"),
        ("submit finetune model data --listen 127.0.0.1:0", "support --listen"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(line, problem):
    assert problem in command(line, 2)


@pytest.mark.parametrize(
    ("names", "shown", "hidden"),
    [
        ("chat finetune", "--system-prompt", "--system"),
        ("chat predict evaluate finetune", "--max-new-tokens", "--max-tokens"),
        ("plan finetune", "--max-length", "--tokens"),
    ],
)
def test_both_spellings_work_and_one_is_shown(names, shown, hidden):
    commands = typer.main.get_command(app).commands
    for name in names.split():
        assert [shown, hidden] in [each.opts for each in commands[name].params]
        assert {shown, hidden} & {*command(f"{name} --help-all").split()} == {shown}


def test_engine_has_its_own_line():
    assert "--engine local|ray" in command("train --help-all")


@pytest.mark.cold
@pytest.mark.parametrize("level", ["debug", ""])
def test_a_child_process_logs_the_cause_of_a_fallback(level):
    os.environ["COTERIE_LOG"] = level
    code = "import coterie.debug_log as d\ntry: 1 / 0\nexcept Exception: d.log_fallback('Slow.')"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ("debug: ZeroDivisionError" in done.stderr) == bool(level)
