"""Generated batch scripts give the local result under real Slurm daemons. Run `nox -s slurm`."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from coterie.deploy.needs import parse_quantity
from coterie.runs.log.event_log import read
from tests.support.cluster_workloads import (
    MODEL,
    TRAININGS,
    assert_no_sample_is_lost,
    assert_same_result,
    working_agents,
    write_project,
)
from tests.systems.slurm_cluster import slurm_cluster, wait_for

FOLDER = os.environ.get("SLURM_FOLDER")
AGENTS = {"node1-0", "node2-0"}
NUM_EPOCHS = 40
LONG_JOB = (
    "small.yaml",
    "--nodes=2",
    "--memory=1Gi",
    *TRAININGS["job"].options,
    f"--set=until={{epochs: {NUM_EPOCHS}}}",
    "--set=task.train={call: 'shop:from_disk', with: {ms_per_sample: 2}}",
    "--set=checkpoint_every_s=2",
)
LOOKING_SCRIPT = """
import os, torch
torch.distributed.init_process_group("gloo")
with open(f"seen-{torch.distributed.get_rank()}.txt", "w") as file:
    print([*map(os.getenv, ["LR", "SLURM_PROCID", "SLURM_NTASKS"])], hash("label"), file=file)
"""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(not FOLDER, reason="needs the programs of tests/systems/slurm.sh"),
]


@pytest.fixture
def project(tmp_path):
    return write_project(tmp_path / "项目 one")


@pytest.fixture
def slurm(tmp_path, project):
    with slurm_cluster(Path(FOLDER), tmp_path / "cluster") as cluster:
        cluster.login.subfolder = str(project)
        yield cluster
    for log in project.glob("*.log"):
        print(log.read_text(encoding="utf-8"))


def events(run, kind):
    if not (run / "events.jsonl").exists():
        return []
    return [event for event in read(run / "events.jsonl") if event["kind"] == kind]


def await_training(run):
    wait_for(lambda: {event["member"] for event in events(run, "work")} == AGENTS)
    wait_for(lambda: events(run, "checkpoint"))


def assert_complete(run):
    assert events(run, "summary")[-1]["epochs"] == NUM_EPOCHS
    assert_no_sample_is_lost(run)


def used_bytes(node):
    """Return a node's resident memory. Like a cgroup, it counts shared pages once."""
    total_bytes = 0
    library_bytes = 0
    for process in node.processes():
        with suppress(psutil.NoSuchProcess):
            if process.name().startswith("slurm"):
                continue
            is_fork = process.cmdline() == psutil.Process(process.ppid()).cmdline()
            memory = process.memory_full_info()
            total_bytes += memory.uss if is_fork else memory.rss - memory.shared
            library_bytes = max(library_bytes, memory.shared)
    return total_bytes + library_bytes


def await_most_used_bytes(slurm, job):
    """Wait until a job has completed, and return the most memory that it used on one node."""
    most_bytes = 0
    with ThreadPoolExecutor() as pool:
        state = pool.submit(slurm.await_end, job)
        while wait([state], timeout=0.5).not_done:
            most_bytes = max(most_bytes, *map(used_bytes, slurm.nodes.values()))
    assert state.result() == "COMPLETED"
    return most_bytes


@pytest.mark.parametrize("kind", TRAININGS)
def test_a_training_gives_the_local_result(slurm, project, kind):
    training = TRAININGS[kind]
    expected = training.run_locally(project)  # `deploy` takes the memory from this run.
    for name in training.outputs:
        (project / name).unlink()
    job = slurm.submit(training.source, "--nodes=2", "--set=name=again", *training.options)
    most_bytes = await_most_used_bytes(slurm, job)  # The job may fork input workers.
    run = project / "runs/again"
    assert working_agents(run) == AGENTS
    assert_same_result(training.result(run, project), expected)
    requested_bytes = parse_quantity(slurm.fields(job)["MinMemoryNode"] + "i")
    print(f"The request is {requested_bytes / most_bytes:.2f} times the peak.")
    assert most_bytes < requested_bytes <= 2 * slurm.peak_bytes


def test_a_server_is_refused(slurm):
    assert "coterie serve" in slurm.login.run("deploy", "slurm", MODEL, exit_code=2)


def test_training_continues_without_a_lost_node(slurm, project):
    job = slurm.submit(*LONG_JOB)
    run = project / "runs/small"
    await_training(run)
    slurm.nodes["node2"].power_off()
    assert slurm.await_end(job) == "COMPLETED"
    assert slurm.fields(job)["Restarts"] == "0"
    assert events(run, "summary")[-1]["kills_survived"] == 1
    assert_complete(run)


def test_a_job_resumes_after_the_node_of_its_coordinator_was_lost(slurm, project):
    job = slurm.submit(*LONG_JOB)
    run = project / "runs/small"
    await_training(run)
    slurm.nodes["node1"].power_off()
    wait_for(lambda: slurm.fields(job)["Restarts"] == "1")
    slurm.power_on("node1")
    assert slurm.await_end(job) == "COMPLETED"
    assert events(run, "run")[-1]["resumed_from"]
    assert_complete(run)


def test_a_job_resumes_after_its_time_limit(slurm, project):
    job = slurm.submit(*LONG_JOB)
    run = project / "runs/small"
    await_training(run)
    slurm.run(f"scancel --batch --signal=USR1 {job}")
    assert slurm.await_end(job) == "COMPLETED"
    assert slurm.fields(job)["Restarts"] == "1"
    assert_complete(run)


def test_real_ranks_give_the_local_result_after_a_node_was_lost(slurm, project, tmp_path):
    training = TRAININGS["ddp"]
    write_project(project, NUM_EPOCHS)
    job = slurm.submit(training.source, "--nodes=2", "--memory=1Gi")
    run = project / "runs/ddp"
    wait_for(lambda: events(run, "checkpoint"))
    slurm.nodes["node2"].power_off()
    assert slurm.await_end(job) == "COMPLETED"
    assert working_agents(run) == {"node1-0"}
    expected = training.run_locally(write_project(tmp_path / "local", NUM_EPOCHS))
    assert_same_result(training.result(run, project), expected)


def test_a_failing_script_fails_its_job(slurm, project):
    (project / "broken.py").write_text("open('missing.csv')\n")
    job = slurm.submit("broken.py", "--nodes=2", "--memory=1Gi")
    assert slurm.await_end(job) == "FAILED"
    assert "missing.csv" in (project / f"broken-{job}.log").read_text(encoding="utf-8")


def test_a_script_sees_the_folder_and_variables_of_a_local_run(slurm, project):
    (project / "secrets.py").write_text("API_KEY = 'example'\n")
    (project / "tools").mkdir()
    (project / "tools/look.py").write_text(LOOKING_SCRIPT)
    slurm.login.env["LR"] = "0.01"
    interactive_job = "srun --ntasks=1 --mem-per-cpu=100"  # The batch job inherits its variables.
    job = slurm.submit("tools/look.py", "--nodes=2", "--memory=1Gi", prefix=interactive_job)
    assert slurm.await_end(job) == "COMPLETED"
    first, second = ((project / f"seen-{rank}.txt").read_text() for rank in range(2))
    assert first == second
    assert first.startswith("['0.01', None, None]")
