"""Four agents in processes of their own, which take part in runs of a scripted coordinator."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.config.job import parse_job
from coterie.launch.processes import server_process
from coterie.machine.processes.parent_process import ProcessWatchdog
from coterie.rounds.agents.group.async_params import AsyncParams
from coterie.rounds.agents.group.parameter_server import ParameterServer, RoundAggregator
from coterie.rounds.agents.group.served_group import ServedGroup
from coterie.rounds.agents.runtime.effects import SendBytes
from coterie.training.snapshot import Snapshot
from tests.e2e.scripted_coordinator import NAMES, SHARES, ScriptedCoordinator

MAX_SILENCE_S = 60.0  # without any message but heartbeats, after which a run hangs

TASK = """
import torch
from torch import nn
from torch.utils.data import TensorDataset


def net():
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))


def samples(num=1024):
    inputs = torch.randn(num, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :4].argmax(dim=1))
"""
JOB = {
    "name": "small",
    "task": {"model": "small:net", "train": "small:samples", "test": "small:samples"},
    "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1, "momentum": 0.9}},
    "batch": sum(SHARES.values()),
    "until": {"steps": 1},
    "agents": len(NAMES),
}


class RecordedGroup(ServedGroup):
    """Records what the parameter server answers."""

    def __init__(self) -> None:
        super().__init__()
        self.contributors: dict[int, set[str]] = {}  # by round
        self.counted_versions: list[int] = []  # of the global parameters, after each push

    def answer(self, to: str, fields: Mapping[str, Any]) -> SendBytes:
        if "weights" in fields:
            self.contributors[fields["round"]] = set(fields["weights"])
        if fields.get("is_counted"):
            self.counted_versions.append(fields["version"])
        return super().answer(to, fields)


class RecordedServer(ParameterServer):
    """A parameter server that can be read after its run."""

    def __init__(self, hello: messages.Hello) -> None:
        super().__init__(hello)
        self.group: RecordedGroup = RecordedGroup()
        self.rounds, self.async_params = RoundAggregator(self.group), AsyncParams(self.group)


@dataclass(frozen=True)
class GroupRun:
    """A run that is over."""

    coordinator: ScriptedCoordinator
    snapshots: dict[str, Snapshot]  # by member
    sent_bytes: dict[str, dict[str, int]]  # by member and transport
    server: RecordedServer | None


class AgentGroup:
    """The agents' processes, and the port of their coordinator. The server runs in a thread."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        (folder / "small.py").write_text(TASK)
        self.job = parse_job({**JOB, "root": str(folder)})
        self._servers: list[RecordedServer] = []
        self._threads = stack.enter_context(ThreadPoolExecutor(1))
        keys, self._key_path = CoordinatorKeys.make(), folder / "join.key"
        keys.join_key.write(self._key_path)
        self._control_server = ControlServer("127.0.0.1:0", keys)
        stack.callback(self._control_server.close)
        self._wakeup, unused = socket.socketpair()
        stack.callback(self._wakeup.close)
        stack.callback(unused.close)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(server_process, "ParameterServer", self._make_server)
        self._identities: dict[str, bytes] = {}
        self._interrupted = ""  # the strategy of a run that did not end
        stack.callback(self._kill_agents)
        self._agents = {name: self._start_agent(name) for name in NAMES}
        assert [self._read_line(name) for name in NAMES] == ["ready"] * len(NAMES)

    def run(self, strategy: str, members: tuple[str, ...]) -> GroupRun:
        """Run a strategy to its end; AssertionError if a participant fails or hangs."""
        assert not self._interrupted, f"an earlier run did not end: {self._interrupted}"
        self._interrupted = strategy
        self._servers.clear()
        coordinator = ScriptedCoordinator(strategy, members, self.job)
        if coordinator.run.membership.server.is_used:
            server = self._threads.submit(self._serve)
        else:
            server = Future()
            server.set_result("unused")
        for name in members:
            stdin = self._agents[name].stdin
            assert stdin is not None
            print("join", file=stdin, flush=True)
        try:
            self._coordinate(coordinator, server)
        except BaseException:
            for identity in self._identities.values():  # else the server's thread would go on
                stop = messages.Stop(reason="the test failed", at_once=True)
                self._control_server.send(identity, stop)
            raise
        server.result()
        snapshots = {name: Snapshot.from_files(coordinator.files(name), name) for name in members}
        sent_bytes = {name: self._read_line(name) for name in members}
        self._interrupted = ""
        return GroupRun(coordinator, snapshots, sent_bytes, next(iter(self._servers), None))

    def _coordinate(self, coordinator: ScriptedCoordinator, server: Future[str]) -> None:
        last_received_s, num_received = time.monotonic(), 0
        while not coordinator.run.is_done:
            self._control_server.wait(0.5, self._wakeup)
            while (received := self._control_server.receive()) is not None:
                self._handle(coordinator, *received)
            if len(coordinator.received) > num_received:
                last_received_s, num_received = time.monotonic(), len(coordinator.received)
            if server.done():
                server.result()  # raises what ended it
            ended = [name for name, agent in self._agents.items() if agent.poll() is not None]
            is_silent = time.monotonic() - last_received_s > MAX_SILENCE_S
            assert not ended, f"{ended} ended, after {coordinator.received[-9:]}"
            assert not is_silent, f"no message since {coordinator.received[-9:]}"

    def _handle(self, coordinator: ScriptedCoordinator, identity: bytes, message: Any) -> None:
        if identity.startswith(b"\0"):
            return  # ZeroMQ renames the previous run's connection when the agent joins again.
        name = identity.decode().partition(":")[0]
        self._identities[name] = identity
        coordinator.receive(name, message, 0.0)
        if isinstance(message, messages.Hello) and name == messages.SERVER:
            self._control_server.port_forwarder.forward_to_server(message.endpoint)
        for recipient, order in coordinator.run.outbox.messages:
            self._control_server.send(self._identities[recipient], order)
        coordinator.run.outbox.clear()

    def _make_server(self, hello: messages.Hello) -> RecordedServer:
        self._servers.append(RecordedServer(hello))
        return self._servers[-1]

    def _serve(self) -> str:
        endpoint = self._control_server.endpoint
        return server_process.serve(endpoint, self._key_path, ProcessWatchdog(0))

    def _start_agent(self, name: str) -> subprocess.Popen[str]:
        script, folder = Path(__file__).with_name("agent_process.py"), self._key_path.parent
        arguments = (script, self._control_server.endpoint, self._key_path, name, folder)
        return subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "src")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def _read_line(self, name: str) -> Any:
        """The next line of JSON; an agent also prints why its runs ended."""
        stdout = self._agents[name].stdout
        assert stdout is not None
        while (line := stdout.readline()) and line[0] not in '{"':
            continue
        assert line, f"{name} has ended"
        return json.loads(line)

    def _kill_agents(self) -> None:
        for agent in self._agents.values():
            agent.kill()
            agent.communicate()
