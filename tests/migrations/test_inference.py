"""A command line that an earlier release stored gives the settings that the command would parse."""

import json
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from coterie.config.engine import Engine
from coterie.errors import EXIT_REFUSED
from coterie.launch.evaluation import score_files
from coterie.launch.inference import run_predict, serve
from coterie.launch.inference.batch_settings import EvaluateSettings, PredictSettings
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import dump_settings, load_settings
from coterie.pool import queued_inference
from coterie.pool.queue import Queue
from coterie.runs.folder.find_run import SERVER_FILE
from tests.support.commands import coterie

SERVERS = [
    "digits",
    "--json --port=0 digits --name net --runs other --port 9000 --no-speculation",
    "a b --use x=1 --use=y=[2] --allow-origin http://localhost:3000 --bits 4 --context 64",
    "big --agents 2 --memory 2GB --stages auto --draft small --no-speculation --speculation",
    "m --host 0.0.0.0 --token-file t --tls-cert c --tls-key k --grpc-port 8001 --step 12",
    "m --max-batch 2 --max-body-mb 3 --max-wait-s inf --replicas 2 --model nets:Net --device cpu",
    "m --invite --listen *:1 --keys keys --ship --wait --dashboard --engine ray --ray-address x",
    "--name --wait -- --model",
]
BATCH_JOBS = [
    "predict m a.csv b.csv --out o.csv --id key --probabilities --resume --max-errors 3 --json",
    "predict m a.jsonl --max-new-tokens 9 --temperature 0.5 --top-p=0.9 --seed 4 --schema s.json",
    "predict m a.npy --max-tokens 9 --outputs a,b --bits 8 --memory 1GB --stages 2 --runs other",
    "evaluate m a.csv --label y --task t --encoding gbk --agents 2 --use a=1 --episodes 100",
    "evaluate m a.txt --loss --max-tokens 5 --reward a --reward b --tool t --columns c --ignore=i",
]


def queued_by_0_23(folder, words, **values):
    """Return a job that release 0.23 has added to a queue, which may already be migrated."""
    queue = Queue(folder / "pool")
    stored = {"words": words, "folder": str(folder), "run_folder": "runs/job", "workspace": "{}"}
    with queue.connect() as connection:
        statement = "INSERT INTO jobs (submission, priority) VALUES (?, 0)"
        connection.execute(statement, [json.dumps(stored | values)])
    return queue.get(1)


@pytest.mark.parametrize("line", SERVERS)
def test_a_queued_server_has_the_settings_of_its_command(tmp_path, monkeypatch, line):
    monkeypatch.setattr(serve, "serve", served := Mock())
    coterie(f"serve {line}")
    sources, options, _ = served.call_args.args
    entry = queued_by_0_23(tmp_path, ["serve", *line.split()])
    expected = (sources, ServeSettings(**asdict(options)))
    assert load_settings(entry.submission.inference, ServeSettings) == expected


def test_a_queued_server_runs_on_the_devices_of_the_pool(tmp_path, monkeypatch):
    monkeypatch.setattr(queued_inference, "serve", served := Mock())
    entry = queued_by_0_23(tmp_path, ["serve", "small", "--replicas", "2"], root="code")
    queued_inference.infer(entry, "127.0.0.1:1", tmp_path)
    expected = ServeSettings(
        replicas=0,
        listen="127.0.0.1:1",
        keys=tmp_path,
        ship=True,
        log_to=Path("runs/job"),
        code_root=Path("code"),
    )
    assert served.call_args.args[:2] == (["small"], expected)


def test_an_unknown_option_fails_only_its_own_job(tmp_path):
    entry = queued_by_0_23(tmp_path, ["serve", "small", "--colour", "red"])
    exit_code, reason = queued_inference.infer(entry, "127.0.0.1:1", tmp_path)
    assert exit_code == EXIT_REFUSED
    assert "`colour`" in reason


def test_a_direct_server_resumes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(serve, "serve", served := Mock())
    project = tmp_path / "project"
    folder = project / "runs/serve-net"
    folder.mkdir(parents=True)
    stored = {"arguments": ["small", "--port=0", "--name", "net"], "folder": str(project)}
    (folder / SERVER_FILE).write_text(json.dumps(stored))
    serve.resume_server(Path("project/runs/serve-net"), print)
    served.assert_called_once_with(
        ["small"], ServeSettings(port=0, name="net", log_to=folder), print
    )
    assert Path.cwd() == project


@pytest.mark.parametrize("line", BATCH_JOBS)
def test_a_queued_batch_job_has_the_settings_of_its_command(tmp_path, monkeypatch, line):
    called = Mock(return_value=({}, []))
    monkeypatch.setattr(run_predict, "run_predict", called)
    monkeypatch.setattr(score_files, "score_files", called)
    coterie(line)
    model, files, options = called.call_args.args[:3]
    kind = PredictSettings if line.startswith("predict") else EvaluateSettings
    expected = load_settings(dump_settings([model, *files], options, kind), kind)
    entry = queued_by_0_23(tmp_path, line.split(), is_batch=True)
    assert load_settings(entry.submission.inference, kind) == expected


@pytest.mark.parametrize("has_started", [False, True])
def test_a_queued_prediction_runs_on_the_devices_of_the_pool(tmp_path, monkeypatch, has_started):
    called = Mock(side_effect=lambda *given: given[-1]({}, ["Wrote o.csv."]))
    monkeypatch.setattr(queued_inference, "run_predict", called)
    words = ["predict", "m", "a.csv", "--out", "o.csv", "--agents", "2", "--runs", "other"]
    entry = queued_by_0_23(tmp_path, words, is_batch=True, run_folder="other/job")
    if has_started:
        entry.submission.run_path.mkdir(parents=True)
        (entry.submission.run_path / "events.jsonl").touch()
    engine = Engine(kind="ray", address="local", devices=["node"])
    assert queued_inference.infer(entry, "127.0.0.1:1", tmp_path, engine) == (0, "Wrote o.csv.")
    expected = PredictSettings(
        out=Path("o.csv"),
        agents=0,
        listen="127.0.0.1:1",
        keys=tmp_path,
        log_to=Path("other/job"),
        resume=has_started,
        engine="ray",
        ray_address="local",
        ray_devices=["node"],
    )
    assert called.call_args.args[:4] == ("m", [Path("a.csv")], expected, Path("other"))
