"""A command line that an earlier release stored gives the settings that the command would parse."""

import json
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from coterie.errors import EXIT_REFUSED
from coterie.launch.inference import serve
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import load_settings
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
