"""A coordinator may restart an agent that the one before it has already restarted."""

import os
from unittest.mock import Mock

import pytest

from coterie.cluster.host import local_agents
from coterie.cluster.host.supervisor import WorkerExit
from coterie.launch.processes.coordinator_process import CoordinatorProcess


@pytest.mark.parametrize("is_alive", [True, False])
def test_the_exit_of_a_namesake_is_no_loss_while_the_agent_lives(is_alive, tmp_path, monkeypatch):
    words = [str(tmp_path / local_agents.OWN_KEY_FILE)] if is_alive else []
    monkeypatch.setattr(local_agents, "_command_line", lambda _: words)
    agents = local_agents.LocalAgents(
        names=["a"], job=Mock(), run_folder=tmp_path, launcher_pid=0, processes={"a": Mock()}
    )
    process = Mock(_agents=agents)
    process._host.poll.return_value = [WorkerExit("a", "refused", 1, "")]
    process.coordinator.run.membership.members = {"a": Mock(hello=Mock(pid=os.getpid()))}
    CoordinatorProcess._handle_exits(process)
    assert process.coordinator.handle_loss.called != is_alive
    assert (agents.processes["a"].popen.pid == os.getpid()) == is_alive
