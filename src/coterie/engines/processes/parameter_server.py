"""Runs the parameter server as a process on the coordinator's machine."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.cluster.transport.control.messages import SERVER
from coterie.machine.processes.child_process import (
    AdoptedProcess,
    ProcessHandle,
    RestartCounter,
    kill_and_wait,
)
from coterie.machine.processes.cpu_activity import ActivityMonitor
from coterie.machine.processes.fork_client import (
    ForkServer,
    ModuleCommand,
    agent_environment,
    busy_pid,
)


@dataclass
class ServerProcess:
    """The process of the parameter server, on the coordinator's machine."""

    run_folder: Path
    endpoint: str
    launcher_pid: int
    popen: ProcessHandle | None = None  # None before the start and after the end
    starts: RestartCounter = field(default_factory=lambda: RestartCounter(0.0, num_starts=0))
    samples_at_exit: int = 0  # that the run had trained when a server last ended
    activity: ActivityMonitor = field(default_factory=ActivityMonitor)
    fork_server: ForkServer | None = None

    def start(self) -> None:
        """Start the server, which reports its address over the control channel."""
        self.starts.record_start(time.monotonic())
        command = ["coterie.launch.processes.server_process", self.endpoint]
        command += [str(self.run_folder / OWN_KEY_FILE), str(self.launcher_pid)]
        env = {**agent_environment(), "OMP_NUM_THREADS": "1"}
        log = self.run_folder / f"{SERVER}.log"
        self.popen = ModuleCommand(command, env, log).start(self.fork_server)

    def adopt(self, pid: int) -> None:
        """Take over the server that an earlier coordinator started."""
        self.popen = AdoptedProcess(pid)

    def is_active(self) -> bool:
        """Return whether the server has used CPU time since the last call."""
        return self.popen is not None and self.activity.has_computed(
            busy_pid(self.popen, self.fork_server)
        )

    def take_exit_code(self) -> int | None:
        """Return the exit code once after the server has ended, and otherwise None."""
        exit_code = self.popen.poll() if self.popen else None
        if exit_code is not None:
            self.popen = None
        return exit_code

    def kill(self) -> None:
        """Kill the server with signal 9, which also ends a stopped process."""
        if self.popen is not None:
            self.popen.kill()

    def close(self) -> None:
        """Kill the server, and wait until it has ended."""
        if self.popen is not None:
            kill_and_wait(self.popen)
