"""A real pool, its own machine and a paired one, on a network that no packet can leave."""

import json
import time

import pytest
import yaml

from coterie.machine.processes.parent_process import is_alive
from tests.support.desk import JOB, TASK
from tests.support.private_network import CODE, TIMEOUT_S, private_network

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def until(condition):
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline_s
        time.sleep(0.2)
    return result


def joined_agent(host):
    """Return the process ID of the host's agent once it has joined a run."""
    until(lambda: any("joined the run" in p.read_text() for p in host.home.rglob("agent-0.log")))
    return json.loads(next(host.home.rglob("*.agent")).read_text())[0]


def test_agents_survive_the_pool_but_neither_a_pause_nor_their_lender(tmp_path):
    with private_network(tmp_path, "desk", "laptop") as (desk, laptop):
        (desk.folder / "shop.py").write_text(TASK.replace("SAMPLE = 0.2", "SAMPLE = 20"))
        job = {**JOB, "agents": {"use_all": True}, "until": {"steps": 100_000}}
        (desk.folder / "job.yaml").write_text(yaml.safe_dump(job))
        pool = desk.start("pool")
        staying = laptop.start("join", pool.await_output(CODE)[1], "--stay", "--accept-code")
        # Otherwise, the pool may move the job to a host that load has made look faster.
        desk.run("submit", "--min-devices", 2, "train", "job.yaml")
        own, lent = joined_agent(desk), joined_agent(laptop)

        pool.process.kill()
        assert "the job small as laptop" in laptop.run("pause")
        assert (is_alive(own), is_alive(lent)) == (True, False)
        next(laptop.home.rglob("agent-0.log")).unlink()
        laptop.run("pause", "--end")
        pool = desk.start("pool", "--listen", "*:7500")
        lent = joined_agent(laptop)
        assert is_alive(own)

        staying.process.kill()
        until(lambda: not is_alive(lent))
        desk.run("cancel", "small")
        until(lambda: not is_alive(own))
        pool.process.kill()
        (lock,) = desk.home.rglob("machine/lock")
        desk.shell(f"flock --timeout {TIMEOUT_S} {lock} true")
