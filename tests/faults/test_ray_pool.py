"""A pool on a Ray cluster of two nodes, which is killed before an urgent job preempts another."""

import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from coterie.pool.queue import Queue
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support import batch_jobs
from tests.support.cluster_workloads import DDP_SCRIPT
from tests.support.ray_guard import starts_ray

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    starts_ray,
]
PATIENCE_S = 400


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


@pytest.fixture
def cluster(desk, monkeypatch):
    """The address of a cluster on this machine, with the nodes ann and bob."""
    home = Path(tempfile.mkdtemp(prefix="cr-"))  # Socket paths below it must be short.
    (home / "ray_bootstrap_config.yaml").write_text("{}")  # or Ray asks which cloud this is
    variables = {
        **dict.fromkeys(("HOME", "TMPDIR", "RAY_TMPDIR"), str(home)),
        "COTERIE_POOL": str(desk.folder / ".pool"),
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RES_OPTIONS": "timeout:1 attempts:1",  # There is no name server.
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "none",  # Ray reports even that they are off.
        "RAY_raylet_start_wait_time_s": "40",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    port = free_port()
    address = f"127.0.0.2:{port}"
    start = [sys.executable, "-m", "ray.scripts.scripts", "start", "--disable-usage-stats"]
    start += ["--num-cpus=1", "--object-store-memory=80000000"]
    head = ["--head", f"--port={port}", "--include-dashboard=false", "--node-name=ann"]
    try:
        for number, options in enumerate((head, [f"--address={address}", "--node-name=bob"]), 2):
            host = f"--node-ip-address=127.0.0.{number}"
            subprocess.run(
                [*start, host, *options], check=True, start_new_session=True, timeout=PATIENCE_S
            )
        yield address
    finally:
        print(*(log.read_text()[:500] for log in home.glob("ray/session_latest/logs/raylet.err")))
        for process in psutil.process_iter():  # Only those of this test have its token.
            with suppress(psutil.Error):
                token = process.environ().get("RAY_AUTH_TOKEN")
                if token == variables["RAY_AUTH_TOKEN"] and process.pid != os.getpid():
                    process.kill()
        shutil.rmtree(home, ignore_errors=True)


def test_jobs_share_the_nodes_and_yield_as_a_whole(desk, cluster):
    queue = Queue()
    slow = {"call": "shop:from_disk", "with": {"ms_per_sample": 10.0}}
    desk.job(agents=None, until={"steps": 100_000})

    def submit(name, priority, *options):
        words = ("train", "job.yaml", "--name", name, "--set", f"task.train={slow}", *options)
        assert desk.start("submit", "--priority", priority, *words).wait() == 0

    def events(name, kind):
        path = desk.runs / name / "events.jsonl"
        return [each for each in (read(path) if path.exists() else ()) if each["kind"] == kind]

    def await_steps(name, above=0):
        until_s = time.monotonic() + PATIENCE_S
        while not any((each["steps"] or 0) > above for each in events(name, "progress")):
            assert not queue.find(name)[0].ended_s, queue.find(name)[0].reason
            assert time.monotonic() < until_s, queue.entries()
            time.sleep(0.5)

    words = ("pool", "--engine", "ray", "--ray-address", cluster)
    submit("first", "normal")
    submit("second", "low")
    pool = desk.start(*words)
    await_steps("first")
    await_steps("second")
    pool.kill()
    pool.wait()
    desk.start(*words)
    submit("urgent", "high", "--set", "until.steps=4")
    assert desk.start("wait", "urgent").wait(PATIENCE_S) == 0
    await_steps("second", above=events("second", "checkpoint")[-1]["step"])
    assert desk.start("cancel", "first", "second").wait(PATIENCE_S) == 0

    names = ("first", "second", "urgent")
    first, second, urgent = ({e["member"] for e in events(name, "agent")} for name in names)
    assert (first | second, urgent) == ({"ann", "bob"}, second)
    assert [len(events(name, "run")) for name in names] == [1, 2, 1]
    assert [each.state for each in queue.entries()] == ["cancelled", "cancelled", "done"]
    assert all(audit(read(desk.runs / name / "events.jsonl")).is_exact for name in names)


def test_a_queued_script_gets_its_variables(desk, cluster):
    script = DDP_SCRIPT.replace("EPOCHS", "1") + 'Path("rate.txt").write_text(os.environ["LR"])'
    (desk.folder / "ddp.py").write_text(script)
    desk.start("pool", "--engine", "ray", "--ray-address", cluster)
    assert desk.start("submit", "--env", "LR=0.01", "run", "ddp.py").wait() == 0
    assert desk.start("wait", 1).wait(PATIENCE_S) == 0, Queue().get(1).reason
    assert (desk.folder / "rate.txt").read_text() == "0.01"


def test_a_queued_prediction_runs_on_the_nodes(desk, cluster):
    batch_jobs.write_project(desk.folder, 500)
    desk.start("pool", "--engine", "ray", "--ray-address", cluster)
    assert desk.start("submit", *batch_jobs.PREDICT.split(), "--out", "out.jsonl").wait() == 0
    assert desk.start("wait", 1).wait(PATIENCE_S) == 0, Queue().get(1).reason
    assert batch_jobs.read_rows(desk.folder / "out.jsonl") == batch_jobs.expected(500)
