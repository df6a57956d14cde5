"""The name of a dead agent goes to one process: a spare, or a new one."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from coterie.cluster.host import local_agents
from coterie.cluster.host.local_agents import LocalAgents
from coterie.cluster.host.supervisor import HostAddress
from coterie.config.job import CallableRef, Job, TaskSpec

pytestmark = pytest.mark.processes
READS = "import sys; print(sys.stdin.readline().strip(), flush=True)"


@pytest.fixture
def agents(tmp_path: Path) -> LocalAgents:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    job = Job(
        name="x", task=TaskSpec(**parts), optimizer=CallableRef(call="torch.optim:SGD"), batch=8,
        until={"epochs": 1.0}, agents={"local": 2, "spares": 1},
    )  # fmt: skip
    agents = LocalAgents.of_job(job, tmp_path, os.getpid())
    agents.address = HostAddress("127.0.0.1:1", None)
    return agents


@pytest.fixture
def spare() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(
        [sys.executable, "-c", READS], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as spare:
        yield spare
        spare.kill()


def refuse(process: psutil.Process, level: int | None = None) -> int:
    if level is None:
        return 0
    raise psutil.AccessDenied(process.pid, msg="only root may raise a priority")


def test_a_spare_is_used_although_its_priority_cannot_be_raised(
    agents: LocalAgents, spare: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil.Process, "nice", refuse)
    agents.spares = [spare]
    assert agents._activate_spare("agent-0") is spare
    assert spare.stdout.read() == b'["agent-0", 1.0]\n'


def test_a_spare_that_has_ended_is_skipped(agents: LocalAgents, spare: Any) -> None:
    spare.kill()
    spare.wait()
    agents.spares = [spare]
    assert agents._activate_spare("agent-0") is None


@pytest.mark.parametrize("may", [True, False])
def test_the_priority_is_lowered_only_if_it_can_be_raised_again(
    agents: LocalAgents, spare: Any, monkeypatch: pytest.MonkeyPatch, may: bool
) -> None:
    priorities: list[tuple[int, int]] = []
    monkeypatch.setattr(local_agents, "can_raise_priority", lambda: may)
    monkeypatch.setattr(psutil.Process, "nice", lambda p, level: priorities.append((p.pid, level)))
    monkeypatch.setattr(agents, "_start_command", lambda *_: spare)
    agents.ensure_spares()
    assert priorities == ([(spare.pid, local_agents.LOWEST_PRIORITY)] if may else [])
