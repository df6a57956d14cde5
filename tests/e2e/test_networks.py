"""Runs, servers and federations work on hosts with only IPv6, or with several interfaces."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from coterie.runs.log.event_log import read
from tests.support.desk import JOB, TASK
from tests.support.private_network import Command, Host, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]

FEDERATION = Path(__file__).parents[2] / "examples/19_federated"
REQUEST = """
import json, sys, urllib.request
inputs = [{"name": "input", "shape": [1, 8], "datatype": "FP32", "data": [0.5] * 8}]
headers = {"Authorization": f"Bearer {sys.argv[2]}", "Content-Type": "application/json"}
request = urllib.request.Request(sys.argv[1], json.dumps({"inputs": inputs}).encode(), headers)
print(json.load(urllib.request.urlopen(request))["outputs"][0]["shape"])
"""


def printed_join(command: Command) -> list[str]:
    return shlex.split(command.await_output(r"coterie (join \S+ --key .*)\n")[1])


def train_together(first: Host, second: Host, *options: str, address: str = "") -> str:
    """Train with all-reduce, which needs direct connections, and return the printed address."""
    for host in (first, second):
        (host.folder / "shop.py").write_text(TASK)
    job = JOB | {"agents": {"local": 1, "remote": 1, "use_all": True}}
    (first.folder / "job.yaml").write_text(yaml.safe_dump(job))
    run = first.start("up", "job.yaml", *options)
    _, printed, *key = printed_join(run)
    assert "accepts this key" in second.run("doctor", address or printed, *key)
    second.run("join", address or printed, *key)
    assert run.wait() == 0, run.output
    events = list(read(first.folder / "runs/small/events.jsonl"))
    assert {e["member"] for e in events if e["kind"] == "agent"} == {"agent-0", "second"}
    assert not [e for e in events if e["kind"] == "warning"]
    assert {len(e["leases"]) for e in events if e["kind"] == "committed"} == {2}
    return printed


def test_training_and_serving_with_only_ipv6(tmp_path: Path) -> None:
    with private_network(tmp_path, "first", "second", ipv6=True) as (first, second):
        assert train_together(first, second).startswith(f"[{first.address}]:")
        options = "--host", "::", "--port", 8080, "--token-file", "token", "--listen", "*:0"
        server = first.start("serve", "small", *options)
        second.start(*printed_join(server))
        server.await_output(r"second.* (ready|joined)", timeout_s=120)
        url = f"http://[{first.address}]:8080/v2/models/small/infer"
        request = second.python("-c", REQUEST, url, (first.folder / "token").read_text().strip())
        assert (request.wait(), request.output) == (0, "[1, 4]\n")


@pytest.mark.parametrize("listen", ["*:7000", "0.0.0.0:7000"])
def test_a_run_on_all_interfaces_trains_with_a_peer_on_its_vpn(tmp_path: Path, listen: str) -> None:
    with private_network(tmp_path, "first", "second") as (first, second):
        first.shell(
            f"ip link add wg0 up type veth peer name wg0 netns {second.pid}",
            "ip address add 10.8.0.1/24 dev wg0",
            "ip route replace default dev wg0",
        )
        second.shell("ip link del eth0", "ip address add 10.8.0.2/24 dev wg0", "ip link set wg0 up")
        printed = train_together(first, second, "--listen", listen, address="10.8.0.1:7000")
        assert printed == f"{first.address}:7000"


def test_a_federation_with_only_ipv6(tmp_path: Path) -> None:
    with private_network(tmp_path, "first", "second", ipv6=True) as (first, second):
        for host in (first, second):
            shutil.copytree(FEDERATION, host.folder, dirs_exist_ok=True)
        settings = "listen=[::]:0", "until.rounds=2", "federation.guests=[north]"
        run = first.start("federate", "job.yaml", *(f"--set={each}" for each in settings))
        assert second.python("owner_data.py").wait() == 0
        address = printed_join(run)[1]
        key = shutil.copy(first.folder / "runs/clinics/north.guest.key", second.folder)
        second.run("join", address, "--key", key, "--data", "north.csv", "--yes")
        assert run.wait() == 0, run.output
