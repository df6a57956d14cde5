"""Machines that are added through a real OpenSSH server, and upgrades under a running pool."""

import subprocess

import pytest

from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support.private_network import CODE, SOURCES, private_network
from tests.support.ssh_hosts import Desk, processes, reboot, ssh_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]
LAST_RELEASE = "9a2df94e"  # 0.23.0


def check_run(desk, name, num_epochs):
    events = read(desk.folder / "runs" / name / "events.jsonl")
    counts = audit(events)
    assert (counts.num_lost, counts.num_repeated) == (0, 0)
    assert [e for e in events if e["kind"] == "summary"][-1]["epochs"] == num_epochs


def test_a_machine_returns_after_faults_and_is_removed_without_a_trace(tmp_path):
    with ssh_network(tmp_path, "laptop") as (desk, laptop):
        before = sorted((laptop.home / "env").rglob("*-info"))
        desk.start_pool(listen=f"{desk.host.address}:7391")
        assert "laptop has joined the pool with CPU" in desk.run("pool", "add", "laptop")
        assert (laptop.home / ".local/bin/coterie").readlink().name == "coterie"
        desk.run("submit", "--min-devices", 2, "train", desk.job("both", 2))
        desk.run("wait")
        check_run(desk, "both", 2)
        assert "cannot connect" not in desk.run("logs", "both")
        laptop.shell(f"ip rule add to {desk.host.address} dport 7392-7500 blackhole")
        desk.run("submit", "--on", "laptop", "train", desk.job("far", 12))
        desk.await_progress("far")
        assert "works for far" in desk.run("pool", "remove", "laptop", exit_code=2)
        # The laptop never hears that the connection has ended, and so keeps its ports.
        port = laptop.shell("ss -Htn state established sport = 22").rpartition(":")[2].strip()
        laptop.shell(*(f"ip rule add dport {each} blackhole" for each in (port, 7391)))
        desk.wait_until(lambda: not all(each["is_present"] for each in desk.queue.devices()))
        desk.await_progress("far")
        reboot(laptop)
        desk.run("wait")
        check_run(desk, "far", 12)
        desk.wait_until(
            lambda: not [*laptop.home.glob(".local/share/coterie/*/workspaces/*.state")]
        )
        assert desk.run("pool", "remove", "laptop") == "laptop has left the pool.\n"
        desk.wait_until(lambda: not processes(laptop) and len(desk.queue.devices()) == 1)
        assert not (laptop.home / ".local/share/coterie").exists()
        assert not (laptop.home / ".local/bin/coterie").is_symlink()
        assert sorted((laptop.home / "env").rglob("*-info")) == before


RANKS = """
import torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.ones(1, 1)).sum().backward()
torch.optim.SGD(model.parameters(), lr=0.1).step()
"""


def test_a_new_machine_serves_and_does_not_stall_ranks_behind_its_tunnel(tmp_path):
    with ssh_network(tmp_path, "lap") as (desk, _):
        desk.start_pool()
        desk.run("submit", "train", desk.job("model", 1))
        desk.run("pool", "add", "lap")
        (desk.folder / "ddp.py").write_text(RANKS)
        ranks = ["run", "--ranks", 2, "--script-mode", "real-ranks", "ddp.py"]
        desk.run("submit", "--min-devices", 2, "--input", ".", *ranks)
        desk.run("wait")
        assert "cannot connect" in desk.run("logs", "ddp")
        desk.run("submit", "--on", "lap", "serve", "model")
        assert "serve-model uses this model" in desk.run("runs", "rm", "model", exit_code=2)
        log = desk.folder / "runs/serve-model/events.jsonl"
        desk.wait_until(lambda: log.exists() and any(e.get("state") == "ready" for e in read(log)))


def test_a_machine_that_cannot_be_added_is_explained(tmp_path):
    with ssh_network(tmp_path, "laptop") as (desk, laptop):

        def refusal(*words):
            return desk.run("pool", "add", *words, exit_code=2)

        assert "No pool is running" in refusal("laptop")
        desk.start_pool()
        assert "Permission denied" in refusal("other@laptop")
        assert "no Python 3.14" in refusal("laptop", "--python", "~/missing")
        laptop.hide("/mnt/wheels")
        assert "can install packages" in refusal("laptop")
        assert not [*laptop.home.glob(".local/share/coterie/*")]
        laptop.shell("umount /mnt/wheels")
        reboot(laptop, "-oAllowTcpForwarding=no")
        assert "AllowTcpForwarding" in refusal("laptop")
        assert "AllowTcpForwarding" in desk.run("queue")
        assert "already in the pool as laptop" in refusal(f"me@{laptop.address}")
        (desk.host.home / ".ssh/known_hosts").unlink()
        assert "Host key verification failed" in refusal("laptop")
        assert "remains" in desk.run("pool", "remove", "laptop")


def test_a_rented_machine_finishes_its_command_through_an_upgrade_and_then_shuts_down(tmp_path):
    with ssh_network(tmp_path, "cloud") as (desk, cloud):
        desk.start_pool()
        desk.run("pool", "add", "cloud", "--rented", "--when-idle=touch off", "--idle-minutes=0.3")
        script = (
            "import os, time\nhome = os.environ['HOME']\nopen(f'{home}/starts', 'a').write('x')\n"
        )
        script += "while not os.path.exists(f'{home}/go'): time.sleep(0.1)\n"
        (desk.folder / "slow.py").write_text(script + "open('result', 'w').write(os.uname()[1])")
        desk.run("submit", "--on", "cloud", "--input", ".", "python", "slow.py")
        desk.wait_until((cloud.home / "starts").exists)
        (cloud.home / "off").unlink(missing_ok=True)
        desk.run("submit", "train", desk.job("running", 6))
        desk.await_progress("running")
        desk.install("99.0.0")
        desk.run("submit", "--on", "cloud", "train", desk.job("waiting", 1))
        desk.wait_until(lambda: "pool upgrade" in desk.queue.find("waiting")[0].reason)
        assert "cloud has Coterie 99.0.0" in desk.run("pool", "upgrade")
        assert not (cloud.home / "off").exists()
        (cloud.home / "go").touch()
        desk.run("wait")
        assert (cloud.home / "starts").read_text() == "x"
        assert (desk.folder / "result").read_text() == "cloud"
        check_run(desk, "running", 6)
        (cloud.home / "off").unlink(missing_ok=True)
        desk.run("submit", "--on", "cloud", "train", desk.job("orphan", 1000))
        desk.await_progress("orphan")
        (cloud.home / "off").unlink(missing_ok=True)
        desk.host.power_off()
        desk.wait_until((cloud.home / "off").exists)


def test_an_upgrade_from_the_last_release_loses_no_job(tmp_path):
    archive = ["git", "-C", SOURCES.parent, "archive", LAST_RELEASE, "src"]
    if (found := subprocess.run(archive, capture_output=True)).returncode:
        pytest.skip("This test needs the history of the repository.")
    subprocess.run(["tar", "-xC", tmp_path], input=found.stdout, check=True)
    with private_network(tmp_path, "desk", "laptop") as (home, laptop):
        desk, other = Desk(home), Desk(laptop)
        for each in (desk, other):
            each.install("0.23.0", tmp_path / "src")
        desk.start_pool(listen=(at := f"{desk.host.address}:7391"))
        code = desk.pool.await_output(CODE)[1]
        laptop.start("join", code, "--at", at, "--stay", "--accept-code")
        epochs = {"long": 16, "short": 8, "third": 1, "fourth": 1}
        for name, count in epochs.items():
            options = ["--max-devices", 1, "--priority", "high" if count > 1 else "low"]
            desk.run("submit", *options, "train", desk.job(name, count))
        desk.await_progress("long")
        desk.await_progress("short")
        desk.install()  # The pool restarts, and the jobs' processes keep their code.
        desk.wait_until(lambda: "laptop has Coterie 0.23.0" in desk.run("queue"))
        other.install()
        desk.run("wait", *epochs)
        for name, count in epochs.items():
            check_run(desk, name, count)
        other.install("99.0.0")
        desk.wait_until(lambda: "laptop has Coterie 99.0.0" in desk.run("queue"))
