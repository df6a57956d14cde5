"""A split run on a Ray cluster loses a node or its coordinator. `pytest -s` shows the screen."""

import secrets
import tempfile

import pytest

from tests.support.private_network import private_network
from tests.support.ray_bed import PORT, STORE_BYTES
from tests.support.ray_guard import starts_ray
from tests.support.split_runs import await_event, check_undisturbed, kill_coordinator, write_job

pytestmark = [
    pytest.mark.processes,
    starts_ray,
]


@pytest.fixture
def cluster(tmp_path):
    """A head without CPUs, and three nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="cr-") as folder,  # Socket paths must be short.
        private_network(tmp_path, "head", "ann", "bob", "cat") as hosts,
    ):
        env = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32), "TMPDIR": folder}
        env |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_raylet_start_wait_time_s": "120"}
        for host in hosts:
            host.env = env
            (host.home / "ray_bootstrap_config.yaml").write_text("{}")  # or Ray looks for a cloud
            options = [f"--address={hosts[0].address}:{PORT}", "--num-cpus=1"]
            if host is hosts[0]:
                options = ["--head", f"--port={PORT}", "--include-dashboard=false", "--num-cpus=0"]
            options += [f"--node-ip-address={host.address}", f"--object-store-memory={STORE_BYTES}"]
            host.shell("ip route del default")
            node = host.python("-m", "ray.scripts.scripts", "start", "--block", *options)
            node.await_output("Ray runtime started")
        yield hosts


@pytest.mark.parametrize("lost", ["node", "coordinator"])
def test_a_loss_changes_no_weight(cluster, tmp_path, lost):
    head, *nodes = cluster
    engine = {"kind": "ray", "address": f"{head.address}:{PORT}"}
    job = write_job(tmp_path, engine=engine, agents={"join_timeout_s": 200, "memory": "1GB"})
    run, brake = tmp_path / "run", tmp_path / "brake"
    brake.touch()
    command = head.start("train", job, "--runs", tmp_path, "--set", "task.stages=3")
    first_step = await_event(run, command, "work")
    await_event(run, command, "progress", first_step["seq"] + 8)
    if lost == "node":
        nodes.pop(1).power_off()
    else:
        kill_coordinator(command.process.pid)
    brake.unlink()
    assert command.wait() == 0, command.output
    summary = await_event(run, command, "summary")
    assert summary["shares"].keys() == {node.address for node in nodes}
    assert summary["kills_survived"] == (lost == "node")
    assert ("The coordinator was killed" in command.output) == (lost == "coordinator")
    print(command.output, head.run("audit", run), sep="\n")
    print(f"The weights differ by at most {check_undisturbed(run, job):.2g}.")
