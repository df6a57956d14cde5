"""Two Ray nodes, of which the second lacks the project, give the result of two local agents."""

import json
import subprocess
import sys
from contextlib import chdir

import pytest

from benchmarks.testbed import hosts as beds
from benchmarks.testbed.links import why_unshaped
from tests.support import cluster_workloads as workloads
from tests.support.cluster_workloads import TRAININGS, assert_same_result, write_project
from tests.support.desk import COTERIE, Desk
from tests.support.ray_bed import ray_bed
from tests.support.ray_guard import starts_ray, why_no_ray

WHY = why_no_ray() or why_unshaped()
pytestmark = [
    pytest.mark.processes,
    pytest.mark.long,
    starts_ray,
    pytest.mark.skipif(bool(WHY), reason=f"no cluster can be laid here: {WHY}"),
]
HEAD, WORKER = "head", "worker"
READS_SETTINGS = """
rate = os.environ.get("LR", "default")
extra = Path("extra.txt").read_text() if os.path.exists("extra.txt") else "default"
Path(f"out/settings-{rank}.txt").write_text(f"{rate} {extra}")
print("The token is", os.environ.get("TOKEN"))
"""


@pytest.fixture(scope="module")
def projects(tmp_path_factory):
    return tmp_path_factory.mktemp("projects")


@pytest.fixture(scope="module")
def cluster(projects):
    with beds.testbed([beds.Host(HEAD), beds.Host(WORKER)]) as bed, ray_bed(bed, HEAD) as cluster:
        cluster.start(HEAD)
        cluster.watch()
        assert cluster.await_alive(HEAD, True), cluster.words()
        cluster.start(WORKER, hidden=projects)
        assert cluster.await_alive(WORKER, True), cluster.words()
        yield cluster


@pytest.fixture
def project(projects, tmp_path):
    return write_project(projects / tmp_path.name)


def start(cluster, project, *words, **variables):
    variables |= cluster.env | {"RAY_ADDRESS": cluster.address}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with chdir(project):
        return cluster.bed.run(HEAD, [sys.executable, COTERIE, *words], variables, **pipes)


def run(cluster, project, *words, code=0, **variables):
    process = start(cluster, project, *words, **variables)
    output = "".join(process.communicate(timeout=600))
    print(output)
    assert process.returncode == code
    return " ".join(output.split())


@pytest.mark.parametrize("name", TRAININGS)
def test_a_training_gives_the_local_result(name, cluster, project, tmp_path):
    training = TRAININGS[name]
    command = "run" if training.outputs else "train"
    inputs = ["--input", workloads.MODEL] if name == "trainer" else []
    run(cluster, project, command, "--engine=ray", *inputs, *training.options, training.source)
    folder = project / "runs" / training.name
    assert workloads.working_agents(folder) == cluster.living()
    expected = training.run_locally(write_project(tmp_path / "local"))
    assert_same_result(training.result(folder, project), expected)


def test_a_script_gets_what_was_declared_or_stops(cluster, project):
    with (project / "ddp.py").open("a") as script:
        script.write(READS_SETTINGS)
    words = ("run", "--engine", "ray", "--ray-address", cluster.address)
    output = run(cluster, project, *words, "ddp.py", LR="0.01", code=1)
    assert "read the variable LR" in output
    (project / "extra.txt").write_text("mine")
    output = run(cluster, project, *words, "ddp.py", code=1)
    assert "looked for extra.txt" in output
    words += ("--env", "LR", "--secret", "TOKEN", "--input", "extra.txt")
    output = run(cluster, project, *words, "ddp.py", LR="0.01", TOKEN="s3cret-value")
    assert [each.read_text() for each in project.glob("out/settings-*")] == ["0.01 mine"] * 2
    assert "The token is ***" in output
    stored = (each for each in project.glob("runs/**/*") if each.is_file())
    assert not [each for each in stored if b"s3cret" in each.read_bytes()]


def test_a_lost_node_counts_as_a_failure_and_loses_no_sample(cluster, project):
    """This comes last, because the worker does not return."""
    slow = {"call": "shop:from_disk", "with": {"ms_per_sample": 5.0}}
    options = (*TRAININGS["job"].options, f"--set=task.train={slow}", "--steps=80", "--json")
    process = start(cluster, project, "train", "small.yaml", "--engine=ray", *options)
    desk = Desk(project)
    desk.await_event(lambda event: event["kind"] == "epoch")
    cluster.bed.cut(WORKER)
    cluster.kill(WORKER)
    output, errors = process.communicate(timeout=600)
    assert process.returncode == 0, errors
    summary = json.loads(output.splitlines()[-1])
    assert (summary["steps"], summary["kills_survived"]) == (80, 1)
    workloads.assert_no_sample_is_lost(project / "runs" / "small")
