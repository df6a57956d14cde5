"""Datasets on the Hub, through the real client and a local stand-in for the server."""

import gzip
import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from coterie.cli import app
from coterie.data.files import hub_dataset
from coterie.data.files.sources import DataSource
from coterie.data.tables.records import read_records
from coterie.errors import JobError

constants = pytest.importorskip("huggingface_hub.constants")
NAME, OLD, NEW = "hf://datasets/shop/sales", "a" * 40, "b" * 40
SPLITS = [{"split": split, "path": f"en/{split}-*"} for split in ("train", "validation")]
CONFIGS = [{"config_name": "en", "data_files": SPLITS}, {"config_name": "de", "data_dir": "de"}]


def rows(count):
    return ("x,y\n" + "".join(f"{n * 7 % 31}.5,{'ab'[n % 2]}\n" for n in range(count))).encode()


FILES = {
    "en/train-0.csv": rows(30),
    "en/train-1.csv.gz": gzip.compress(rows(20)),
    "en/validation-0.csv": rows(10),
    "de/all.jsonl": b'{"x": 1, "y": "a"}',
}
COMMITS = {OLD: FILES, NEW: FILES | {"en/train-0.csv": rows(5)}}


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self):
        self.server.requests.append(path := self.path.partition("?")[0])
        _, found, rest = path.partition("/shop/sales")
        commit, _, file = "".join(rest.split("/", 2)[2:]).partition("/")
        files = COMMITS.get(commit := commit or self.server.main, {})
        siblings = [{"rfilename": name} for name in files]
        info = {"id": "shop/sales", "sha": commit, "siblings": siblings}
        body = files.get(file) or json.dumps(info | {"cardData": {"configs": CONFIGS}}).encode()
        error = "RepoNotFound" if not found else "" if files else "RevisionNotFound"
        self.send_response(404 if error else 200)
        self.send_header("X-Error-Code", error)
        self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("Content-Length", len(body))
        self.end_headers()
        return body

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.main, server.requests = OLD, []
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        settings = {
            "ENDPOINT": endpoint,
            "HUGGINGFACE_CO_URL_TEMPLATE": template,
            "HF_HUB_CACHE": str(tmp_path / "hub"),
            "HF_ASSETS_CACHE": str(tmp_path / "assets"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_DISABLE_TELEMETRY": True,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
        }
        for key, value in settings.items():
            monkeypatch.setattr(constants, key, value)
        monkeypatch.chdir(tmp_path)
        hub_dataset._listing.cache_clear()
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def count_rows(name):
    return len(read_records(DataSource.of(name), ["x", "y"]).rows)


def test_a_job_keeps_its_commit_and_then_needs_no_connection(hub):
    done = CliRunner().invoke(app, ["init", f"{NAME}#en", "--label", "y"])
    assert done.exit_code == 0, done.output
    task = yaml.safe_load(Path("sales.yaml").read_text())["task"]
    assert task["train"] == f"{NAME}@{OLD}#en/train"
    assert task["test"] == f"{NAME}@{OLD}#en/validation"
    hub.main, hub.requests = NEW, []
    hub_dataset._listing.cache_clear()
    assert (count_rows(task["train"]), hub.requests) == (50, [])
    assert count_rows(f"{NAME}#en") == 25


def test_a_model_is_trained_and_used_on_splits():
    def coterie(command):
        done = CliRunner().invoke(app, command.split())
        assert done.exit_code == 0, done.output
        return done

    coterie(f"train {NAME}#en --label y --set until.steps=1")
    assert len(coterie(f"predict sales {NAME}#en/validation").stdout.splitlines()) == 11
    assert "was trained on this data" in coterie(f"evaluate sales {NAME}#en").stderr


def test_the_validation_split_is_used_unless_a_split_is_named():
    assert count_rows(DataSource.of(f"{NAME}#en").held_out_split()) == 10
    assert DataSource.of(f"{NAME}#en/train").held_out_split() is None
    assert count_rows(f"{NAME}#de") == 1


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        (NAME, "has the configurations en, de"),
        (f"{NAME}#en/test", "no split test, but it has train, validation"),
        (f"{NAME}@v9", "does not have this revision"),
        ("hf://datasets/shop/other", "is not on the Hub"),
        ("hf://shop/sales", "Write hf://datasets/OWNER/NAME"),
    ],
)
def test_a_wrong_name_is_explained(name, problem):
    with pytest.raises(JobError, match=problem):
        count_rows(name)
