"""Starts the agents that train a whole model or run a script on this machine, and their spares."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from coterie.cluster.host.local_workers import LocalWorkers, WorkerProcess, local_agent_names
from coterie.cluster.host.supervisor import HostAddress, WorkerExit
from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.config.job import Job
from coterie.errors import EXIT_REFUSED
from coterie.machine.compute.devices import find_devices, gpu_environment, visible_gpus
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.limits.resources import granted_cores
from coterie.machine.limits.throttle import remove_orphan_groups
from coterie.machine.processes.child_process import (
    EXIT_DONE,
    NO_PID,
    AdoptedProcess,
    ProcessHandle,
    kill_and_wait,
)
from coterie.machine.processes.cpu_activity import ActivityMonitor
from coterie.machine.processes.fork_client import (
    ForkedProcess,
    ForkServer,
    ModuleCommand,
    agent_environment,
    busy_pid,
)

LOWEST_PRIORITY = 19  # the nice value of a spare until it is needed
CAP_SYS_NICE = 23  # a bit of the Linux capability mask

StartedProcess = subprocess.Popen[bytes] | ForkedProcess


def can_raise_priority() -> bool:
    """Return whether this process may raise priorities. Usually only root may."""
    try:
        status_text = Path("/proc/self/status").read_text()
    except OSError:  # not Linux
        return False
    capabilities = re.search(r"^CapEff:\s*([0-9a-f]+)", status_text, re.MULTILINE)
    return capabilities is not None and bool(int(capabilities[1], 16) >> CAP_SYS_NICE & 1)


@dataclass(kw_only=True)
class LocalAgents(LocalWorkers):
    """The agents on this machine, and spare processes that replace an agent that dies.

    They hold the model, so they outlive the coordinator's process, and the next one adopts them.
    All of them exit when the user's command, `launcher_pid`, has ended.
    """

    FINAL_EXIT_CODES = (EXIT_DONE, EXIT_REFUSED)
    LONGEST_PAUSE_S = 600.0  # Each return and loss of an agent interrupts the others.

    job: Job
    run_folder: Path
    launcher_pid: int
    fork_server: ForkServer | None = None
    spares: list[StartedProcess] = field(default_factory=list)
    gpus: tuple[str, ...] = field(default_factory=visible_gpus)
    activity: ActivityMonitor = field(default_factory=ActivityMonitor)
    known_spare_pids: set[int] = field(default_factory=set)

    @classmethod
    def of_job(
        cls, job: Job, run_folder: Path, launcher_pid: int, fork_server: ForkServer | None = None
    ) -> LocalAgents:
        """Describe the agents that a job asks for. None is started yet."""
        return cls(
            names=local_agent_names(job),
            speeds=job.agents.speeds,
            log_folder=run_folder,
            job=job,
            run_folder=run_folder,
            launcher_pid=launcher_pid,
            fork_server=fork_server,
        )

    @property
    def restart_after_s(self) -> float:
        # A forked agent imports nothing, so it does not slow down the others' recovery.
        return 0.0 if self.fork_server else super().restart_after_s

    def reap(self, now_s: float, restart_after_s: float) -> Iterator[WorkerExit]:
        return super().reap(now_s, 0.0 if self.spares else restart_after_s)

    def adopt(self, address: HostAddress, pids: Mapping[str, int]) -> None:
        """Take over the agents that an earlier coordinator started."""
        self._prepare(address)
        for name in self.names:
            pid = pids.get(name, NO_PID)
            if self._is_ours(pid):
                self.processes[name] = WorkerProcess(AdoptedProcess(pid))
                self.apply_throttle(name)
            else:  # The next `reap` reports its loss, and restarts it.
                self.processes[name] = WorkerProcess(AdoptedProcess(NO_PID))
        remove_orphan_groups()  # The earlier coordinator's control groups are empty now.

    def adopt_namesake(self, name: str, pid: int) -> bool:
        process = self.processes[name]
        if pid == process.popen.pid or not self._is_ours(pid):
            return False
        process.popen = AdoptedProcess(pid)
        process.restart_at_s = None
        self.apply_throttle(name)
        return True

    def _is_ours(self, pid: int) -> bool:
        """Return whether a process is an agent of this run, since IDs are used again."""
        return str(self.run_folder / OWN_KEY_FILE) in _command_line(pid)

    def _num_threads(self) -> int:
        if self.speeds is not None:  # Threads that wait for each other would use up the quota.
            return 1
        return max(1, int(granted_cores()) // len(self.names))

    def _gpu_environment(self, index: int) -> dict[str, str]:
        """Return the environment that gives each of several agents one GPU."""
        is_single = len(self.names) + self.job.agents.spares == 1
        if not self.gpus or (is_single and not find_devices().unused):
            return {}
        return gpu_environment([self.gpus[index % len(self.gpus)]])

    def _start_process(self, name: str) -> StartedProcess:
        beside_option = f"{self.launcher_pid}@{self._duty_fraction(name)}"
        arguments = ["join", self.address.endpoint, "--name", name, "--beside", beside_option]
        gpu_env = self._gpu_environment(self.names.index(name))
        return self._start_command(name, arguments, subprocess.DEVNULL, gpu_env)

    def _restart_process(self, name: str) -> ProcessHandle:
        return self._activate_spare(name) or self._start_process(name)

    def _start_command(
        self, log_name: str, arguments: Sequence[str], stdin: int, extra_env: Mapping[str, str]
    ) -> StartedProcess:
        command = ["coterie.cli", *arguments]
        command += ["--key", str(self.run_folder / OWN_KEY_FILE)]
        command += ["--root", self.job.root, "--threads", str(self._num_threads())]
        env = {**agent_environment(), **extra_env, **limit_environment(self.job.agents.memory)}
        return ModuleCommand(command, env, self._log_path(log_name)).start(self.fork_server, stdin)

    def ensure_spares(self) -> None:
        """Keep the job's number of spares ready, at low priority where possible."""
        self.spares = [spare for spare in self.spares if spare.poll() is None]
        for _ in range(self.job.agents.spares - len(self.spares)):
            arguments = ["stand-by", str(self.run_folder / "job.yaml"), self.address.endpoint]
            arguments += ["--beside", str(self.launcher_pid)]
            gpu_env = self._gpu_environment(len(self.names) + len(self.spares))
            self.spares.append(self._start_command("spare", arguments, subprocess.PIPE, gpu_env))
        pids = {spare.pid for spare in self.spares} - {NO_PID}  # A forked one gets its ID later.
        for pid in pids - self.known_spare_pids:
            if can_raise_priority():
                with suppress(psutil.Error):
                    psutil.Process(pid).nice(LOWEST_PRIORITY)
        self.known_spare_pids = pids

    def _activate_spare(self, name: str) -> StartedProcess | None:
        """Give the name of an agent that died to a spare, if there is one."""
        line = json.dumps([name, self._duty_fraction(name)])
        while self.spares:
            spare = self.spares.pop(0)
            try:
                assert spare.stdin is not None
                spare.stdin.write(f"{line}\n".encode())
                spare.stdin.close()
            except OSError:  # the spare has ended, too
                continue
            with suppress(psutil.Error):
                psutil.Process(spare.pid).nice(psutil.Process().nice())
            return spare
        return None

    def active_workers(self) -> set[str]:
        pids = {
            name: busy_pid(each.popen, self.fork_server) for name, each in self.processes.items()
        }
        # Several agents may wait for the fork server, whose activity can be read only once.
        active_pids = set(filter(self.activity.has_computed, set(pids.values())))
        return {name for name, pid in pids.items() if pid in active_pids}

    def close(self) -> None:
        """End all agents and spares."""
        while self.spares:
            kill_and_wait(self.spares.pop())
        super().close()


def _command_line(pid: int) -> list[str]:
    """Return a process's command line, or [] if it has ended or belongs to another user."""
    try:
        return psutil.Process(pid).cmdline()
    except psutil.Error:
        return []
