"""What `coterie submit` checks, copies and queues, and the commands that change the queue."""

import json
import os
import sqlite3
from pathlib import Path

import pytest
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.cluster.transport.pairing.exchange import Identity
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys
from coterie.cluster.workspaces.consent import Consent
from coterie.config.job import dump_job, parse_job
from coterie.config.user_code import read_sources
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError
from coterie.launch.result import RunResult
from coterie.launch.start.choose_trainer import script_job
from coterie.pool import queued_run, request_checks, submission
from coterie.pool.freezing import freeze
from coterie.pool.queue import Queue, Submission
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.folder.overview import overview_of
from coterie.runs.log import events
from coterie.runs.log.event_log import EventLog
from coterie.runs.recorder import RunRecorder
from tests.support.desk import JOB, TASK


@pytest.fixture
def project(desk, monkeypatch):
    monkeypatch.chdir(desk.folder)
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    desk.job(agents=None)
    return desk


def command(*words, code=0):
    result = CliRunner().invoke(app, [words[0], "--json", *words[1:]])
    assert result.exit_code == code, result.output
    return json.loads(result.stdout.splitlines()[-1])


def queued_job(job_id=1):
    return parse_job(read_yaml(Queue().get(job_id).submission.job, "job"))


def test_later_edits_change_neither_the_code_nor_the_job(project):
    command("submit", "train", "job.yaml", "--set", "batch=16")
    Path("shop.py").write_text("raise SystemExit")
    project.job(batch=8)
    assert read_sources(queued_job()) == {"shop.py": TASK}
    assert queued_job().batch == 16


def test_the_copy_of_the_code_has_the_layout_of_the_project(project):
    for name in ("src/train.py", "src/models/net.py", "lib/tools.py", "data/行.csv", ".venv/x.py"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("old = 1")
    for _ in range(2):
        command("submit", "run", "src/train.py", "--json")
    for path in (*Path("src").rglob("*.py"), Path("lib/tools.py"), Path("data/行.csv")):
        path.write_text("new")
    job = queued_job(2)
    assert job.script.args == ["--json"]
    for name in ("train.py", "models/net.py", "../lib/tools.py"):
        assert Path(job.root, name).read_text() == "old = 1"
    assert Path(job.root, "../data/行.csv").read_text() == "new"
    assert Path(job.root, "../.venv").is_symlink()
    assert not [*Path(job.root, "../runs").iterdir()]


def test_rewards_are_copied_and_paths_above_the_project_still_work(project, monkeypatch):
    for name in ("inner/judge.py", "common/tools.py", "data/sums.jsonl", "other/big.py"):
        Path(name).parent.mkdir()
        Path(name).write_text("old = 1")
    monkeypatch.chdir("inner")
    grpo = {"rewards": ["number", "judge.py:score"], "tools": ["../common/tools.py:add"]}
    task = {"kind": "language_model", "model": "a/b", "train": "../data/sums.jsonl", "lora": {}}
    job = parse_job({**JOB, "task": task | {"grpo": grpo}, "strategy": "auto"})
    root = Path(freeze([job], Path("runs/sums.code"), Consent(), False).root)
    for name in ("judge.py", "../common/tools.py", "../data/sums.jsonl"):
        Path(name).write_text("new")
        assert (root / name).read_text() == ("new" if name.endswith("jsonl") else "old = 1")
    assert (root / "../other").is_symlink()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train job.yaml --set task.model=shop:nett", "Did you mean net"),
        ("train job.yaml --set bach=3", "Did you mean 'batch'"),
        ("train job.yaml --invite", "do not support --invite"),
        ("train job.yaml --speeds 2,1", "agents.speeds"),
        ("train job.yaml --resume", "no run named small"),
        ("job.yaml", "coterie submit train job.yaml"),
        ("shop.py --lr 1", "coterie submit run shop.py --lr 1"),
        ("pyhton shop.py", "Name one of the commands"),
        ("SEED=3 python shop.py", "Write `--env SEED=VALUE`"),
        ("a&&b", " 'a&&b'"),
        ("python -u shpo.py", "no script shpo.py"),
        ("--time-limit 5 python shop.py", "not a valid time for --time-limit"),
        ("run missing.py", "no script"),
        ("serve missing", "neither a run folder"),
        ("serve missing --host 0.0.0.0", "--token-file"),
        ("--input absent run shop.py", "input absent does not exist"),
        ("--secret TOKEN=abcdefgh run shop.py", "only a name"),
        ("--env NEVER_SET run shop.py", "not set"),
        ("--resumable run shop.py", "Remove --resumable"),
        ("--priority urgent train job.yaml", "low, normal or high"),
        ("--min-devices 3 --max-devices 2 train job.yaml", "needs 3 devices"),
    ],
)
def test_a_bad_job_is_refused_at_once_and_leaves_nothing(project, words, message):
    assert message in command("submit", *words.split(), code=2)["error"]
    assert not Queue().entries()
    assert not Path("runs").exists()


def test_two_servers_cannot_share_a_port(project):
    server = Submission(words=["serve"], folder=".", run_folder="serve-a", http_port=8080)
    Queue().add([server], 0)
    assert "serve-a has the port 8080" in command("submit", "serve", "b", code=2)["error"]
    assert "neither" in command("submit", "serve", "b", "--port", "8081", code=2)["error"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--port 8081 --grpc-port 8001", "has the port 8001. Choose another one with --grpc-port"),
        ("--port 8001", "has the port 8001. Choose another one with --port"),
        ("--port 8081 --grpc-port 0", "stays the same. Set --grpc-port"),
    ],
)
def test_a_server_needs_its_own_fixed_grpc_port(project, options, message):
    ports = {"http_port": 8080, "grpc_port": 8001}
    Queue().add([Submission(words=["serve"], folder=".", run_folder="serve-a", **ports)], 0)
    assert message in command("submit", "serve", "b", *options.split(), code=2)["error"]


def test_a_job_that_has_not_started_is_not_called_unknown(project):
    command("submit", "train", "job.yaml")
    assert "small is queued and has not started" in command("logs", "small", code=2)["error"]


@pytest.mark.parametrize(("steps", "folders"), [(0, ["small"]), (3, ["small", "small-unsaved"])])
def test_an_unsaved_start_is_kept_only_if_it_has_trained(project, steps, folders):
    command("submit", "train", "job.yaml")
    with EventLog(Path("runs/small/events.jsonl")) as log:
        log.write("progress", steps=steps)
    assert queued_run._prepare(Queue().get(1)) is None
    assert sorted(each.name for each in Path("runs").glob("*") if not each.suffix) == folders


def test_options_reach_a_queued_job_as_they_reach_its_command(project):
    rows = [f"{day:02}/03/2024,{day % 2}" for day in range(1, 13)] * 5
    Path("days.csv").write_text("\n".join(["day,label", *rows]))
    command("submit", "train", "days.csv", "--label", "label", "--date-order", "dmy")
    assert "dmy" in Queue().get(1).submission.job


def test_a_finished_script_that_is_resumed_runs_again_but_only_once(project, monkeypatch):
    def finish():
        with RunRecorder(folder) as run:
            run.start(events.Run(agents=1))
            run.save(CheckpointData(8, {"model.safetensors": b""}, {"round": 8}))
            run.finish("the script has ended")
        return RunResult(folder, 0, {})

    (folder := project.runs / "shop").mkdir(parents=True)
    (folder / "job.yaml").write_text(dump_job(script_job(Path("shop.py"), [], {})))
    finish()
    monkeypatch.setattr(submission, "check_launch", lambda job, resumed: (job, None, False))
    command("submit", "run", "--resume", "shop.py", "--epochs", "9")
    Queue().update(1, {}, num_awaited=1)
    results = []
    monkeypatch.setattr(
        queued_run, "launch", lambda *_, **__: results.append(finish()) or results[0]
    )
    for _ in range(2):
        assert queued_run.train(Queue().get(1), "127.0.0.1:0", folder, None) == (0, "")
    assert len(results) == 1


def test_a_script_keeps_the_world_size_that_its_agents_give_it(project):
    command("submit", "run", "--agents", "3", "shop.py")
    needs = Queue().get(1).submission
    assert (queued_job().ranks, needs.min_devices, needs.max_devices) == (3, 1, 3)


def test_jobs_are_changed_by_name_or_id(project):
    names = [command("submit", "train", "job.yaml")["jobs"][0]["name"] for _ in range(2)]
    assert names == ["small", "small-2"]
    assert command("priority", "high", "2")["jobs"][0]["priority"] == "high"
    assert command("cancel", "small")["jobs"][0]["state"] == "cancelled"
    assert command("wait", "small", code=1)["jobs"][0]["id"] == 1
    assert "already ended" in command("priority", "low", "small", code=2)["error"]
    assert "no job 'big'" in command("cancel", "big", code=2)["error"]
    state = command("queue")
    assert [each["state"] for each in state["jobs"]] == ["cancelled", "queued"]
    assert not state["is_running"]


def test_a_name_of_several_projects_means_that_of_the_working_folder(project, monkeypatch):
    for name in ("a", "b"):
        (project.folder / name).mkdir()
        monkeypatch.chdir(project.folder / name)
        command("submit", "train", "../job.yaml")
    assert command("priority", "low", "small")["jobs"][0]["id"] == 2
    monkeypatch.chdir(project.folder)
    assert "IDs 1, 2" in command("cancel", "small", code=2)["error"]


def test_an_unusable_queue_is_named_and_left_as_it_is(project):
    command("submit", "train", "job.yaml")
    connection = sqlite3.connect(Queue().path)
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    assert "newer version" in command("queue", code=2)["error"]
    Queue().path.write_text("This is not a database. " * 20)
    assert "Cannot use the queue" in command("submit", "train", "job.yaml", code=2)["error"]
    assert sorted(each.name for each in Path("runs").iterdir()) == ["small", "small.code"]


@pytest.mark.slow
@pytest.mark.processes
def test_python_submits_commands_and_jobs(project):
    job = coterie.submit(coterie.load_job("job.yaml"), "--epochs", 2, priority="high")
    assert (job.folder, job.wait(timeout_s=0)) == (project.runs / "small", "queued")
    assert queued_job().until["epochs"] == 2
    job.cancel()
    assert job.state == "cancelled"
    with pytest.raises(coterie.JobError, match="--bogus"):
        coterie.submit("train", "job.yaml", "--bogus")
    with pytest.raises(coterie.JobError, match="module:function"):
        coterie.submit("finetune", "model", "data.jsonl", "--reward", len)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["export trained --to onnx", "run shop.py {outside}"])
def test_a_job_that_must_stay_here_is_refused_for_other_machines(project, tmp_path_factory, words):
    (outside := tmp_path_factory.mktemp("outside") / "data.csv").write_text("1")
    words = [word.format(outside=outside) for word in words.split()]
    command("submit", "train", "job.yaml", "--set", "name=trained")
    Queue().set_fact("devices", [{"name": n, "is_own": n == "desk"} for n in ("desk", "laptop")])
    before = {*Path("runs").iterdir()}
    assert "remove --on" in command("submit", "--on", "laptop", *words, code=2)["error"]
    assert {*Path("runs").iterdir()} == before
    command("submit", "--on", "laptop", "--on", "desk", *words)
    command("submit", "--on", "laptop", "train", "job.yaml")


def test_a_script_that_an_earlier_job_writes_may_be_missing(project):
    command("submit", "--name", "first", "--time-limit", "1h30m", "python", "-c", "pass")
    command("submit", "--after", "first", "python", "written.py")
    assert [job["time_limit_s"] for job in command("queue")["jobs"]] == [5400, None]


@pytest.mark.parametrize(
    ("facts", "message"),
    [({"has_files": False}, "might read job.yaml"), ({"accepts_code": False}, "--accept-code")],
)
def test_a_machine_that_cannot_run_a_command_is_refused_at_once(project, facts, message):
    devices = [{"name": "laptop", "is_own": False, **facts}, {"name": "copy", "is_own": False}]
    Queue().set_fact("devices", devices)
    assert message in command("submit", "--on", "laptop", "python", "shop.py", code=2)["error"]
    assert not Queue().entries()
    command("submit", "--on", "laptop", "--on", "copy", "python", "shop.py")


def test_a_paired_machine_can_be_named_before_it_reports_its_devices(
    project, tmp_path_factory, monkeypatch
):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("settings")))
    words = ("submit", "--on", "laptop", "python", "shop.py")
    assert "no machine laptop" in command(*words, code=2)["error"]
    keys = PinnedKeys(own=OwnKey.make(True), peer_certificate=OwnKey.make(False).certificate)
    PairingStore().add(
        StoredPairing(id="ab", peer=Identity(name="laptop"), keys=keys, role="agent")
    )
    command(*words)
    assert len(Queue().entries()) == 1


def test_a_sweep_is_found_by_the_name_that_it_was_given(project):
    command("submit", "--name", "sw", "train", "job.yaml")
    command("submit", "--name", "sw", "--sweep", "batch=8,16", "train", "job.yaml")
    assert command("submit", "--after", "sw", "python", "shop.py")["jobs"][0]["after"] == [2, 3]
    assert command("trials", "sw")["sweep"] == "sw-sweep"


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        ("--best loss python shop.py", "ignores --best"),
        ("--max-devices 2 python shop.py", "only --min-devices"),
        ("python shop.py --time-limit 1h", "Your program gets --time-limit"),
        ("train job.yaml --set loss_reduction=sum", "ignore `loss_reduction`"),
    ],
)
def test_an_option_without_an_effect_is_reported(project, words, warning):
    assert warning in " ".join(command("submit", *words.split())["sent"])


def test_a_file_on_standard_input_is_refused_unless_a_loop_reads_it(project):
    earlier = os.dup(0)
    try:
        with open("shop.py", "rb") as file:
            os.dup2(file.fileno(), 0)
        with pytest.raises(JobError, match="no standard input"):
            request_checks._check_standard_input()
        os.read(0, 1)
        assert command("submit", "python", "shop.py")["jobs"]
    finally:
        os.dup2(earlier, 0)
        os.close(earlier)


def test_a_run_that_is_stopped_between_two_coordinators_is_interrupted(project, monkeypatch):
    def launch(*_, **__):
        with EventLog(folder / "events.jsonl") as log:
            log.write("run", agents=1)
        return RunResult(folder, 130, {})

    command("submit", "train", "job.yaml")
    folder = Queue().get(1).submission.run_path
    Queue().update(1, {}, num_awaited=1)
    monkeypatch.setattr(queued_run, "launch", launch)
    assert queued_run.train(Queue().get(1), "127.0.0.1:0", folder, None)[0] == 130
    assert overview_of(folder).state == "interrupted"
