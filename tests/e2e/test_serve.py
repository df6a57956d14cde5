"""A trained run answers requests, goes on while its training does, and ends when told."""

from __future__ import annotations

import json
import sys
import urllib.request

import pytest
from typer.testing import CliRunner

from coterie.cli import app

pytestmark = [pytest.mark.processes, pytest.mark.slow]

BODY = json.dumps({"instances": [[1, 0, 0, 0, 0, 0, 0, 0]]}).encode()


def ask(url, path, body=None):
    with urllib.request.urlopen(f"{url}{path}", body) as response:
        return json.load(response)


def test_a_run_answers_with_newer_weights_as_soon_as_it_has_them(desk, monkeypatch):
    def train(*words):
        done = CliRunner().invoke(app, ["train", str(job), "--runs", str(desk.runs), *words])
        assert done.exit_code == 0, done.output

    monkeypatch.setattr(sys, "path", list(sys.path))
    job = desk.job(agents=1, until={"steps": 2})
    train()
    server = desk.start("serve", "small", "--step", "latest", "--port", 0, "--json")
    started = json.loads(server.stdout.readline())
    url = started["url"]
    assert (started["model"], started["version"]) == ("small", "2")
    before = ask(url, "/v1/models/small:predict", BODY)

    train("--resume", "--set", "until.steps=4")
    while ask(url, "/v1/models/small")["model_version_status"][0]["version"] != "4":
        ask(url, "/v1/models/small:predict", BODY)  # answered also while weights change
    assert ask(url, "/v1/models/small:predict", BODY) != before

    server.terminate()
    assert desk.finish(server).code == 0
