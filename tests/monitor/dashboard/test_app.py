"""The dashboard's answers over HTTP."""

import json
import subprocess
import sys

import pytest

from coterie.monitor.dashboard.catalog import RunCatalog
from coterie.pool.dashboard import DashboardQueue
from coterie.runs.folder.requests import take_request
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import (
    append,
    dashboard_of,
    event,
    fetch,
    job_run,
    queue_of,
    unequal_run,
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return job_run(tmp_path_factory.mktemp("runs") / "a", *unequal_run())


@pytest.fixture(scope="module")
def url(folder):
    with dashboard_of(RunCatalog([folder])) as url:
        yield url


@pytest.mark.parametrize("token", ["", "another", "tökén"])
def test_all_that_concerns_a_run_needs_the_token(url, token):
    for path in ("metrics", "api/run", "api/stream"):
        assert fetch(f"{url}{path}?run=a", token=token).status == 401
    for path in ("api/save", "api/stop"):
        assert fetch(f"{url}{path}?run=a", "POST", token).status == 401


def test_files_and_health_need_none(url):
    for path in ("", "healthz", "main.js", "grafana.json", "uplot/LICENSE"):
        assert fetch(url + path, token="").status == 200
    assert "default-src 'self'" in fetch(url).headers["content-security-policy"]


def test_only_the_given_runs_are_shown(url, folder):
    other = append(folder.with_name("b"), *unequal_run())
    assert json.load(fetch(f"{url}api/run?run=a"))["summary"]["loss"] == 0.1
    assert b'coterie_run_loss{run="a"} 0.1' in fetch(f"{url}metrics").read()
    assert {fetch(f"{url}api/run?run={name}").status for name in ("b", other, "")} == {404}


@pytest.mark.parametrize("action", ["save", "stop"])
def test_only_a_running_run_is_asked(url, folder, action):
    address = f"{url}api/{action}?run=a"
    assert (fetch(address, "POST").status, take_request(folder, action)) == (409, False)
    with exclusive_use(folder):
        assert (fetch(address).status, take_request(folder, action)) == (405, False)
        assert (fetch(address, "POST").status, take_request(folder, action)) == (202, True)


def test_an_action_of_an_earlier_start_or_that_is_not_offered_is_refused(tmp_path):
    folder = append(tmp_path / "a", event("run", 7.5, agents=1))
    with dashboard_of(RunCatalog([folder])) as url, exclusive_use(folder):
        (stop,) = json.load(fetch(f"{url}api/run?run=a"))["status"]["actions"]
        assert fetch(f"{url}api/save?run=a", "POST").status == 409
        append(folder, event("run", 9.5, agents=1))
        assert b"started again" in fetch(f"{url}api/{stop['path']}", "POST").read()
        assert not any(take_request(folder, each) for each in ("save", "stop"))


def test_stopping_a_jobs_run_holds_the_job_and_a_job_is_cancelled_only_once(tmp_path):
    queue = queue_of(tmp_path, a={})
    folder = job_run(tmp_path / "runs/a", event("run"))
    with dashboard_of(RunCatalog([folder], pool=DashboardQueue(queue))) as url:
        assert fetch(f"{url}api/stop?run=a", "POST").status == 202
        assert queue.get(1).shown_state == "stopped"
        paths = ("1/cancel", "1/cancel", "2/cancel")
        assert [fetch(f"{url}api/jobs/{path}", "POST").status for path in paths] == [202, 409, 404]


@pytest.mark.processes
def test_stop_ends_a_script_that_runs_alone_and_takes_no_requests(tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.runs.folder.stopping.REQUEST_S", 0.0)
    folder = append(tmp_path / "a", event("run", agents=1))
    code = (
        "import pathlib, sys; from coterie.runs.folder.run_lock import exclusive_use\n"
        "with exclusive_use(pathlib.Path(sys.argv[1])): print(flush=True); sys.stdin.read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen([sys.executable, "-c", code, folder], **pipes) as script,
        dashboard_of(RunCatalog([folder])) as url,
    ):
        script.stdout.readline()
        assert fetch(f"{url}api/stop?run=a", "POST").status == 202
        assert script.wait(120) != 0


def test_a_stream_has_everything_then_changes_and_the_end_of_the_run(tmp_path):
    with dashboard_of(RunCatalog([append(tmp_path, *unequal_run())])) as url:
        lines = fetch(f"{url}api/stream")
        updates = (json.loads(line.removeprefix(b"data: ")) for line in lines if line.strip())
        assert "curve:train/loss" in next(updates)["shown"][0][1]
        append(tmp_path, event("stopped", 15, ok=True, reason="steps reached"))
    later = list(updates)
    changes = {name: part for each in later for name, part in each["shown"][0][1].items()}
    assert (changes["status"]["state"], later[-1]["is_last"]) == ("done", True)
    assert changes.keys() == {"status", "summary", "notes"}
