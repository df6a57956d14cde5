"""A coordinator may restart an agent that the one before it has already restarted."""

import os
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coterie.engines.processes import local_processes
from coterie.launch.processes.coordinator_process import CoordinatorProcess


@pytest.mark.parametrize("is_alive", [True, False])
def test_the_exit_of_a_namesake_is_no_loss_while_the_agent_lives(is_alive, tmp_path, monkeypatch):
    words = [str(tmp_path / local_processes.OWN_KEY_FILE)] if is_alive else []
    monkeypatch.setattr(local_processes, "_command_line", lambda _: words)
    agents = Mock(run_folder=tmp_path, processes={"a": Mock()}, unreachable_agents={})
    agents.reap.return_value = [SimpleNamespace(name="a", reason="refused", start_failure="")]
    agents.adopt_namesake = partial(local_processes.LocalAgents.adopt_namesake, agents)
    process = Mock(_agents=agents)
    process.coordinator.run.membership.members = {"a": Mock(hello=Mock(pid=os.getpid()))}
    CoordinatorProcess._handle_exits(process)
    assert process.coordinator.handle_loss.called != is_alive
    assert (agents.processes["a"].popen.pid == os.getpid()) == is_alive
