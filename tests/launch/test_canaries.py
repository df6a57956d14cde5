"""A machine that joins any kind of run or server obtains exactly what the user has offered."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from coterie.cluster.transport.control.key_files import guest_key_file
from coterie.cluster.transport.control.keys import JoinKey
from coterie.config.job import Script, parse_job
from coterie.federation.connection import FederationConnection
from coterie.launch.federate import launch_federation
from coterie.runs.folder.requests import send_request
from coterie.serving.loading.source import Source
from tests.support.canaries import Visit
from tests.support.canary_runs import TRAINING, check, open_job
from tests.support.canary_runs import project as project

OWN = {"model": "net:model", "train": "net:data", "test": "net:data"}
TEXTS = {**OWN, "train": "net:texts"}
TABLE = {"kind": "table", "train": "rows.csv", "label": "y", "classes": ["a", "b"]}
TASKS = {
    "job file": TEXTS,
    "table": {**TABLE, "columns": [{"name": "x", "bins": [0, 1]}]},
    "separate tasks": {"kind": "separate", "tasks": {"ann": TEXTS, "bob": TEXTS}},
    "split model": {**OWN, "blocks": "."},
}
SCRIPTS = {"shared batches": "python", "real ranks": "torchrun"}
OPTIONS = ["nothing", "ship share backup", "ship", "share", "backup"]


@pytest.mark.slow
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("kind", [*TASKS, *SCRIPTS])
def test_a_run_hands_out_what_it_has_listed(project, kind, options):
    if kind in SCRIPTS:
        script = Script.from_path(Path("train.py"), []).model_dump()
        job = open_job({"script": {**script, "launcher": SCRIPTS[kind]}}, options)
    else:
        job = open_job({**TRAINING, "task": TASKS[kind]}, options)
    visit, has_code = project.visit_run(job, kind == "split model"), kind != "table"
    expected = {
        "code": has_code and "ship" in options,
        "model": has_code,
        "samples": "share" in options and kind not in ("table", "split model"),
        "data file": not has_code and "share backup" in options,
    }
    check(visit, expected)
    assert ("the samples" in visit.summary) == ("share" in options or kind == "split model")
    assert ("the script writes" in visit.summary) == (kind in SCRIPTS)
    assert ("the checkpoints" in visit.summary) == ("backup" in options)


@pytest.mark.parametrize("ships_code", [False, True])
@pytest.mark.parametrize("role", ["replicas", "stages"])
def test_a_server_forgets_what_its_training_run_has_offered(project, role, ships_code):
    job = open_job({**TRAINING, "task": TEXTS}, "ship share backup")
    visit = project.visit_server(Source(project.root / "runs/shop", "shop", job), role, ships_code)
    check(visit, {"code": ships_code, "model": True})


@pytest.mark.parametrize("role", ["replicas", "stages"])
def test_a_served_folder_hands_out_only_its_model(project, role):
    visit = project.visit_server(Source(project.root / "base", "base"), role, False)
    check(visit, {"model": role == "replicas"})


def test_a_federation_hands_out_no_file(project):
    keys = {**TRAINING, "until": {"rounds": 1}, "federation": {"guests": 2}}
    job, visits = parse_job({"name": "shop", "listen": "127.0.0.1:0", "task": OWN, **keys}), []

    def visit(event) -> Visit:
        folder = Path(event["folder"])
        try:
            key = JoinKey.read(folder / guest_key_file(job.federation.names[0]))
            with closing(FederationConnection(event["endpoint"], key, print)) as connection:
                return Visit([connection.ask_terms()[1].to_bytes()], str(event.get("offers")))
        finally:
            send_request(folder, "stop")

    with ThreadPoolExecutor(1) as thread:

        def show(event) -> None:
            if event["kind"] == "run":
                visits.append(thread.submit(visit, event))

        launch_federation(job, False, Path("runs"), None, show)
    check(visits[0].result(), {})
    assert not project.services
    assert "the terms" in visits[0].result().summary
