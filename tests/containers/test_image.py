import os
import re
import secrets
import socket
from pathlib import Path

from tests.containers import cluster
from tests.containers.cluster import IMAGE, ROOT, run, wait_for


def pins(text):
    return {re.sub(r"[-_.]", "-", line.lower().partition("+")[0]) for line in text.splitlines()}


def test_the_image_has_the_pinned_versions_and_is_not_root():
    inside = ("podman", "run", "--rm", "--network", "none", "--entrypoint")
    installed = run(*inside, "pip", IMAGE, "freeze", "--exclude", "coterie")
    unpinned = pins(installed) - pins((ROOT / "constraints.txt").read_text())
    # The CUDA build of PyTorch chooses its own libraries.
    assert not [each for each in unpinned if not each.startswith(("cuda-", "nvidia-", "triton="))]
    assert run(*inside, "id", IMAGE, "-u") == "10001"


def test_compose_trains_on_three_unequal_agents_and_shows_it():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    name, env = f"coterie-{secrets.token_hex(3)}", {**os.environ, "DASHBOARD_PORT": str(port)}
    compose = ("podman-compose", "--file", ROOT / "compose.yaml", "--project-name", name)
    try:
        run(*compose, "up", "--detach", "--no-build", env=env, timeout=cluster.TIMEOUT_S)
        assert cluster.exit_code(f"{name}_coordinator_1") == 0
        runs = run("podman", "volume", "inspect", "--format", "{{.Mountpoint}}", f"{name}_runs")
        joined = cluster.events(Path(runs, "digits"), "agent", state="joined")
        assert {e["member"]: e["cores"] for e in joined} == {"fast": 1, "medium": 0.5, "slow": 0.25}
        token = run("podman", "exec", f"{name}_dashboard_1", "cat", "/keys/token")
        wait_for(lambda: "digits" in cluster.ask(f"http://127.0.0.1:{port}/metrics", token))
        run("podman", "healthcheck", "run", f"{name}_dashboard_1")
        print(cluster.events(Path(runs, "digits"), "summary")[-1]["metrics"])
    finally:
        run(*compose, "down", "--volumes", env=env)
