"""An agent outlives the actor that watches it, and is adopted rather than started twice."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.engines.ray import node_agent as node_agents
from coterie.engines.ray.node_agent import AgentLaunchSpec, NodeAgent, agent_environment
from coterie.errors import JoinError
from coterie.machine.processes.child_process import EXIT_UNKNOWN
from coterie.machine.processes.parent_process import is_alive

pytestmark = pytest.mark.processes
PATIENCE_S = 30.0


@pytest.fixture
def order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., AgentLaunchSpec]]:
    monkeypatch.setattr(node_agents.tempfile, "gettempdir", lambda: str(tmp_path))
    words: list[str] = []
    monkeypatch.setattr(AgentLaunchSpec, "command", lambda self, key: words)
    key = CoordinatorKeys.make().join_key.text()

    def make(*command: str) -> AgentLaunchSpec:
        words[:] = command
        return AgentLaunchSpec("run", "pi", "192.0.2.7:7000", key)

    yield make
    NodeAgent(make("true")).end()


def watched(agent: NodeAgent) -> tuple[threading.Thread, list[Any]]:
    """Watch in a thread, until the agent runs."""
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(agent.watch()), daemon=True)
    thread.start()
    return thread, found


def at_work(agent: NodeAgent) -> int:
    """The number of the agent's process, once it runs."""
    ready = threading.Event()
    while not agent.pid():
        ready.wait(0.01)
    return agent.pid()


def test_an_exit_is_reported_with_the_last_log_line(
    order: Callable[..., AgentLaunchSpec],
) -> None:
    agent = NodeAgent(order("sh", "-c", "echo first; echo last >&2; exit 3"))
    assert agent.watch() == (3, "last")


def test_a_killed_agent_is_reported_with_its_signal(order: Callable[..., AgentLaunchSpec]) -> None:
    agent = NodeAgent(order("sleep", "60"))
    thread, found = watched(agent)
    os.kill(at_work(agent), signal.SIGKILL)
    thread.join(PATIENCE_S)
    assert found[0][0] == -signal.SIGKILL


def test_an_agent_that_outlives_its_actor_is_adopted_and_ended_with_the_run(
    order: Callable[..., AgentLaunchSpec],
) -> None:
    first, second = NodeAgent(order("sleep", "60")), NodeAgent(order("sleep", "60"))
    (one, told), pid = watched(first), at_work(first)
    psutil.Process(pid).parent().kill()  # as Ray does with the children of a worker
    (other, told_too), again = watched(second), at_work(second)
    assert again == pid
    second.end()
    for thread in (one, other):
        thread.join(PATIENCE_S)
    assert [code for code, _ in (*told, *told_too)] == [EXIT_UNKNOWN, EXIT_UNKNOWN]
    assert not is_alive(pid)


def test_only_the_process_with_the_given_number_is_killed(
    order: Callable[..., AgentLaunchSpec],
) -> None:
    agent = NodeAgent(order("sleep", "60"))
    (thread, found), pid = watched(agent), at_work(agent)
    agent.kill(pid + 1)
    assert psutil.Process(pid).is_running()
    agent.kill(pid)
    thread.join(PATIENCE_S)
    assert found[0][0] == -signal.SIGKILL


def test_the_pid_file_of_an_ended_agent_is_ignored(
    order: Callable[..., AgentLaunchSpec], tmp_path: Path
) -> None:
    folder = tmp_path / f"coterie-{os.getuid()}" / "run" / "pi"
    folder.mkdir(parents=True)
    (folder / "agent.pid").write_text(f"{os.getpid()} 1.5")  # another process has that number now
    assert NodeAgent(order("sh", "-c", "exit 0")).watch() == (0, "")


def test_the_key_is_private_and_removed_at_the_end(
    order: Callable[..., AgentLaunchSpec], tmp_path: Path
) -> None:
    agent = NodeAgent(order("sleep", "60"))
    (thread, _), pid = watched(agent), at_work(agent)
    (key,) = tmp_path.rglob("join.key")
    assert key.stat().st_mode & 0o777 == 0o600
    assert key.parent.stat().st_mode & 0o777 == 0o700
    os.kill(pid, signal.SIGKILL)
    thread.join(PATIENCE_S)
    assert not key.exists()


def test_a_folder_of_another_user_is_refused(
    order: Callable[..., AgentLaunchSpec], monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = NodeAgent(order("true"))
    monkeypatch.setattr(node_agents.os, "getuid", lambda: os.stat("/").st_uid + 1)
    with pytest.raises(JoinError, match="belongs to another user than the one that Ray runs as"):
        agent.watch()


def test_the_environment_has_no_variables_of_the_ray_worker() -> None:
    given = {"RAY_RAYLET_PID": "1", "RAY_AUTH_TOKEN_PATH": "/t", "OMP_NUM_THREADS": "1", "A": "b"}
    found = agent_environment(given, "192.0.2.7:6379")
    assert found.keys() & given.keys() == {"RAY_AUTH_TOKEN_PATH", "A"}
    assert found["RAY_ADDRESS"] == "192.0.2.7:6379"
    assert "RAY_ADDRESS" not in agent_environment(given, "")
