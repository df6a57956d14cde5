"""Starts the stages of a split model, or the replicas of a server, on this machine."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from coterie.cluster.host.local_workers import LocalWorkers
from coterie.cluster.host.supervisor import HostAddress
from coterie.cluster.transport.control.keys import JoinKey
from coterie.machine.compute.devices import gpu_environment, visible_gpus
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.limits.resources import granted_cores
from coterie.machine.processes.child_process import ProcessHandle, start_process
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.standby import Standby

AGENT_COMMAND = module_command("coterie.launch.processes.stage_agent")
STAGE_MODULES = (
    "coterie.cluster.workers.measure",
    "coterie.split.training.stage",
    "transformers.modeling_utils",
    "transformers.models.auto.modeling_auto",
    "peft",  # comes last, because it may be missing
)
STANDBYS: list[Standby] = []  # that wait to become the agents of this process's next host


@dataclass(frozen=True)
class AgentStart:
    """What an agent needs to work for a host. A local agent reads it from standard input."""

    offer: Mapping[str, Any]
    key: JoinKey
    root: Path  # the folder of the user's code
    fetch_endpoint: str
    forwarder: str = ""  # the host's public port, which only joined agents use
    duty: float = 1.0
    device: str = ""

    def for_child(self) -> bytes:
        """Return the standard input of a process that calls `read_parent`."""
        values = {**vars(self), "key": self.key.text(), "root": str(self.root)}
        return json.dumps([os.getpid(), values]).encode()


def read_parent() -> AgentStart:
    """Read this agent's settings from standard input.

    From then on, this process exits together with its parent, and ignores SIGINT and SIGTERM.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        # The parent needs this agent to finish its requests, or to save a checkpoint.
        signal.signal(number, signal.SIG_IGN)
    pid, values = json.load(sys.stdin)
    die_with_parent(pid)
    values.update(key=JoinKey.parse(values["key"]), root=Path(values["root"]))
    return AgentStart(**values)


def local_environments(num: int, device: str = "") -> list[dict[str, str]]:
    """Give each process an equal share of the CPU cores, and a GPU unless `device` names one."""
    gpus = () if ":" in device else visible_gpus()
    threads = {"OMP_NUM_THREADS": str(max(1, int(granted_cores()) // max(1, num)))}
    return [threads | (gpu_environment([gpus[n % len(gpus)]]) if gpus else {}) for n in range(num)]


@dataclass(kw_only=True)
class LocalStages(LocalWorkers):
    """The stages or replicas on this machine.

    They end with the host's process, because a new host could not tell which calls they have had.
    """

    command: Sequence[str]  # gets a name, and calls `read_parent`
    settings: AgentStart
    memory_bytes: int | None = None  # for each of them

    @property
    def restart_after_s(self) -> float:
        return 0.0  # The others may be unable to work without it.

    def start(self, address: HostAddress) -> None:
        super().start(address)
        while STANDBYS:  # These were started for workers that have turned out not to be needed.
            STANDBYS.pop().close()

    def _variables(self, name: str) -> dict[str, str]:
        shares = local_environments(len(self.names), self.settings.device)
        variables = shares[self.names.index(name)] | limit_environment(self.memory_bytes)
        if self.throttles:  # Threads that wait for each other would use up the quota.
            variables["OMP_NUM_THREADS"] = "1"
        return variables

    def _start_process(self, name: str) -> ProcessHandle:
        variables = self._variables(name)
        # The key goes to standard input, because other users can read a command line.
        text = replace(self.settings, duty=self._duty_fraction(name)).for_child()
        path = self._log_path(name)
        with path.open("ab") if path else nullcontext() as log:
            standby = _take_standby(self.command, variables) if log else None
            if log and standby and standby.begin([name], [log.fileno()], text):
                process: ProcessHandle = standby.process
                return process
            child = start_process(
                [*self.command, name],
                is_detached=True,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={**os.environ, **variables},
            )
        # The child reads only after its imports, and the text may exceed the pipe's buffer.
        threading.Thread(target=_send_input, args=(child.stdin, text), daemon=True).start()
        return child


def _take_standby(command: Sequence[str], variables: Mapping[str, str]) -> Standby | None:
    """Return a process that was started for this command in advance, if there is one."""
    for standby in STANDBYS:
        if standby.command == list(command) and standby.variables == variables:
            STANDBYS.remove(standby)
            return standby
    return None


def _send_input(pipe: IO[bytes], data: bytes) -> None:
    with suppress(OSError), pipe:  # The process may have ended already.
        pipe.write(data)
