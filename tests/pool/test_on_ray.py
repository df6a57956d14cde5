"""A pool on an imitated Ray cluster, whose jobs have no processes."""

from contextlib import chdir
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.engines.ray.placement import Node, plan_placements
from coterie.pool import job_process, running_jobs
from coterie.pool.loop import RETURN_S, SILENCE_S
from coterie.pool.on_ray import RayLoop
from coterie.pool.process import as_only_pool
from coterie.pool.queue import Queue, Submission
from tests.support.virtual_pool import built_in_plan

NODES = [Node("f0", "box", {"CPU": 8.0, "GPU": 2.0}), Node("f1", "head", {})]


class Cluster:
    def __init__(self, folder):
        self.queue = Queue(folder)
        self.nodes = NODES
        self.restart()

    def restart(self):
        jobs = running_jobs.RunningJobs(self.queue, "127.0.0.1:7391")
        self.loop = RayLoop(self.queue, jobs, print, "127.0.0.1:6379", lambda: self.nodes)
        self.now_s = 0

    def submit(self, name, priority=0, command="train", **values):
        paths = {"folder": str(self.queue.folder), "run_folder": name}
        paths["workspace"] = built_in_plan(self.queue.folder)
        self.queue.add([Submission(words=[command], **paths, **values)], priority)

    def tick(self, seconds=3):
        """Return the devices on which Ray would place each job that runs on."""
        self.now_s += seconds
        self.loop.tick(self.now_s)
        return {
            each.name: [slot.name for slot in plan_placements(NODES, {}, engine, 0).slots_to_fill]
            for each in self.queue.active()
            if not each.is_stopping and (engine := job_process.engine_of(self.queue, each))
        }


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    process = SimpleNamespace(poll=lambda: None)
    monkeypatch.setenv("COTERIE_POOL", str(tmp_path))
    monkeypatch.setattr(
        "coterie.machine.processes.fork_client.start_process", lambda *_, **__: process
    )
    monkeypatch.setattr(job_process, "settle", lambda queue, entry: None)
    monkeypatch.setattr(running_jobs, "_free_port", lambda host, port: port)
    return Cluster(tmp_path)


def test_jobs_get_different_gpus_and_keep_them_when_the_pool_restarts(cluster):
    for name in "abc":
        cluster.submit(name, memory_bytes=10**9)
    assert cluster.tick() == {"a": ["box-0"], "b": ["box-1"]}
    cluster.tick()
    cluster.restart()
    assert cluster.tick() == {"a": ["box-0"], "b": ["box-1"]}


def test_an_urgent_job_starts_once_a_whole_job_has_stopped(cluster):
    cluster.submit("wide", min_devices=2)
    assert cluster.tick() == {"wide": ["box-0", "box-1"]}
    cluster.submit("urgent", priority=1)
    assert cluster.tick() == cluster.tick() == {}
    cluster.queue.update(1, {"is_stopping": True}, state="queued", is_stopping=False)
    assert [*cluster.tick()] == ["urgent"]


def test_jobs_outlast_a_short_absence_of_the_cluster(cluster):
    cluster.submit("a")
    placed = cluster.tick()
    cluster.nodes = []
    assert cluster.tick(2 * SILENCE_S) == placed
    cluster.nodes = NODES
    assert cluster.tick() == placed
    cluster.nodes = []
    cluster.tick()
    assert cluster.tick(RETURN_S) == {}


def test_a_server_that_was_queued_before_the_pool_started_fails(cluster):
    cluster.submit("chat", command="serve")
    assert cluster.tick() == {}
    assert "coterie serve --engine ray" in cluster.queue.get(1).reason


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("submit serve chat", "coterie serve --engine ray"),
        ("pause", "ray stop"),
        ("pool --ray-address 127.0.0.1:1", "Add --engine ray"),
        ("pool --engine slurm", "local or ray"),
    ],
)
def test_what_cannot_work_on_ray_is_refused(cluster, words, remedy):
    with as_only_pool(cluster.queue):
        cluster.queue.set_fact("engine", "ray")
        result = CliRunner().invoke(app, words.split())
    assert (result.exit_code, remedy in result.output) == (2, True)


def test_submit_says_that_ray_does_not_wait_for_background_processes(cluster, tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text("pass")
    with as_only_pool(cluster.queue), chdir(project):
        cluster.queue.set_fact("engine", "ray")
        result = CliRunner().invoke(app, ["submit", "run", "train.py"])
    assert "does not wait for" in result.output, result.output
