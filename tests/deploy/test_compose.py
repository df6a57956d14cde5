"""The commands of compose.yaml work together as plain processes. tests/containers uses podman."""

import re
import socket
from pathlib import Path

import pytest
import yaml

SERVICES = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())["services"]
AGENTS = {"fast", "medium", "slow"}


@pytest.mark.processes
@pytest.mark.smoke
def test_the_commands_of_compose_train_a_job(desk):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"

    def start(service, *options):
        """Start a service on loopback, with folders in place of its volumes."""
        command = re.sub(r"(0\.0\.0\.0|coordinator):7000", address, SERVICES[service]["command"])
        words = [f"{desk.folder}{word}" if word[0] == "/" else word for word in command.split()]
        return desk.start(*words, *options)

    desk.job(until={"steps": 3})
    assert desk.finish(start("keys")).code == 0
    coordinator = start("coordinator")
    for service in AGENTS:
        start(service, "--name", SERVICES[service]["hostname"])
    finished = desk.finish(coordinator)
    assert finished.code == 0, finished.err
    joined = {e["member"] for e in desk.events() if e["kind"] == "agent" and e["state"] == "joined"}
    assert joined == AGENTS
