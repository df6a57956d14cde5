"""Runs agents and the parameter server as processes on this machine."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from coterie.config.job import Job
from coterie.engines.agent_supervisor import AgentExit, AgentSupervisor
from coterie.engines.processes.activity import ActivityMonitor
from coterie.errors import EXIT_REFUSED
from coterie.machine.compute.devices import find_devices, gpu_environment, visible_gpus
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.limits.resources import granted_cores
from coterie.machine.limits.throttle import THROTTLED_FRACTION as THROTTLED_FRACTION
from coterie.machine.limits.throttle import (
    DutyCycle,
    Throttle,
    core_quotas,
    make_throttles,
    remove_orphan_groups,
)
from coterie.machine.processes.child_process import (
    EXIT_DONE,
    EXIT_RELAUNCH,
    NO_PID,
    RETRY_AFTER_S,
    AdoptedProcess,
    ProcessHandle,
    RestartCounter,
    describe_exit,
    kill_and_wait,
    kill_with_descendants,
    last_log_line,
)
from coterie.machine.processes.fork_client import (
    ForkedProcess,
    ForkServer,
    ModuleCommand,
    agent_environment,
)
from coterie.transport.control.admission import OWN_KEY_FILE
from coterie.transport.control.messages import SERVER

LOWEST_PRIORITY = 19  # the nice value of a spare until it is needed
CAP_SYS_NICE = 23  # a bit of the Linux capability mask

StartedProcess = subprocess.Popen[bytes] | ForkedProcess


def local_agent_names(job: Job) -> list[str]:
    """Return the names of the agents that are started on this machine."""
    num_agents = job.agents.local
    assert isinstance(num_agents, int)
    return [f"agent-{i}" for i in range(num_agents)]


def can_raise_priority() -> bool:
    """Return whether this process may raise priorities. Usually only root may."""
    try:
        status_text = Path("/proc/self/status").read_text()
    except OSError:  # not Linux
        return False
    capabilities = re.search(r"^CapEff:\s*([0-9a-f]+)", status_text, re.MULTILINE)
    return capabilities is not None and bool(int(capabilities[1], 16) >> CAP_SYS_NICE & 1)


@dataclass
class AgentProcess:
    """One agent's process and its restart state."""

    name: str
    popen: ProcessHandle
    throttle: Throttle | None
    starts: RestartCounter = field(default_factory=lambda: RestartCounter(time.monotonic()))
    restart_at_s: float | None = None  # after it has ended; infinite if it is not restarted


@dataclass
class LocalAgents(AgentSupervisor):
    """The agents on this machine, and spare processes that replace an agent that dies.

    All of them exit when the user's command, `launcher_pid`, has ended.
    """

    job: Job
    run_folder: Path
    endpoint: str
    launcher_pid: int
    processes: dict[str, AgentProcess] = field(default_factory=dict)
    spares: list[StartedProcess] = field(default_factory=list)
    gpus: tuple[str, ...] = field(default_factory=visible_gpus)
    activity: ActivityMonitor = field(default_factory=ActivityMonitor)
    fork_server: ForkServer | None = None
    known_spare_pids: set[int] = field(default_factory=set)

    @property
    def restart_after_s(self) -> float:
        # A forked agent imports nothing, so it does not slow down the others' recovery.
        return 0.0 if self.fork_server else super().restart_after_s

    def start(self) -> None:
        for name, throttle in self._choose_throttles().items():
            self.processes[name] = AgentProcess(name, self._start_agent(name, throttle), throttle)

    def adopt(self, pids: Mapping[str, int]) -> None:
        """Take over the agents that an earlier coordinator started."""
        key_path = str(self.run_folder / OWN_KEY_FILE)
        for name, throttle in self._choose_throttles().items():
            pid = pids.get(name, 0)
            is_ours = key_path in _command_line(pid)
            popen = AdoptedProcess(pid if is_ours else NO_PID)
            self.processes[name] = AgentProcess(name, popen, throttle)
            if is_ours:
                self.apply_throttle(name)
        remove_orphan_groups()  # the earlier coordinator's control groups are empty now

    def adopt_namesake(self, name: str, pid: int) -> bool:
        process, key_path = self.processes[name], str(self.run_folder / OWN_KEY_FILE)
        if pid == process.popen.pid or key_path not in _command_line(pid):
            return False
        process.popen, process.restart_at_s = AdoptedProcess(pid), None
        self.apply_throttle(name)
        return True

    def _choose_throttles(self) -> dict[str, Throttle | None]:
        names = local_agent_names(self.job)
        return make_throttles(dict(zip(names, self._core_quotas(len(names)), strict=True)))

    def _core_quotas(self, num_agents: int) -> list[float | None]:
        speeds = self.job.agents.speeds
        return [None] * num_agents if speeds is None else [*core_quotas(speeds)]

    def _num_threads(self) -> int:
        """Return each agent's threads. Throttled agents get one, as waiting uses up quota."""
        is_throttled = self.job.agents.speeds is not None
        return 1 if is_throttled else max(1, int(granted_cores()) // int(self.job.agents.local))

    def _gpu_environment(self, index: int) -> dict[str, str]:
        """Return the environment that gives each of several agents one GPU."""
        is_single = int(self.job.agents.local) + self.job.agents.spares == 1
        if not self.gpus or (is_single and not find_devices().unused):
            return {}
        return gpu_environment([self.gpus[index % len(self.gpus)]])

    def _start_agent(self, name: str, throttle: Throttle | None) -> StartedProcess:
        beside_option = f"{self.launcher_pid}@{_duty_cycle(throttle).fraction}"
        arguments = ["join", self.endpoint, "--name", name, "--beside", beside_option]
        gpu_env = self._gpu_environment(local_agent_names(self.job).index(name))
        return self._start_command(name, arguments, subprocess.DEVNULL, gpu_env)

    def _start_command(
        self, log_name: str, arguments: Sequence[str], stdin: int, extra_env: Mapping[str, str]
    ) -> StartedProcess:
        command = ["coterie.cli", *arguments]
        command += ["--key", str(self.run_folder / OWN_KEY_FILE)]
        command += ["--root", self.job.root, "--threads", str(self._num_threads())]
        env = {**agent_environment(), **extra_env, **limit_environment(self.job.agents.memory)}
        return ModuleCommand(command, env, self._log_path(log_name)).start(self.fork_server, stdin)

    def _log_path(self, name: str) -> Path:
        return self.run_folder / f"{name}.log"

    def ensure_spares(self) -> None:
        """Keep the job's number of spares ready, at low priority where possible."""
        self.spares = [spare for spare in self.spares if spare.poll() is None]
        for _ in range(self.job.agents.spares - len(self.spares)):
            arguments = ["stand-by", str(self.run_folder / "job.yaml"), self.endpoint]
            arguments += ["--beside", str(self.launcher_pid)]
            index = int(self.job.agents.local) + len(self.spares)
            spare = self._start_command(
                "spare", arguments, subprocess.PIPE, self._gpu_environment(index)
            )
            self.spares.append(spare)
        pids = {spare.pid for spare in self.spares} - {NO_PID}  # A forked one gets its ID later.
        for pid in pids - self.known_spare_pids:
            if can_raise_priority():
                with suppress(psutil.Error):
                    psutil.Process(pid).nice(LOWEST_PRIORITY)
        self.known_spare_pids = pids

    def apply_throttle(self, name: str) -> None:
        """Throttle an agent. This is called after it has imported its modules."""
        process = self.processes.get(name)
        if process is not None and process.throttle is not None:
            process.throttle.apply(process.popen.pid)

    def active_agents(self) -> set[str]:
        pids = {
            name: _busy_pid(each.popen, self.fork_server) for name, each in self.processes.items()
        }
        active_pids = set(filter(self.activity.has_computed, set(pids.values())))
        return {name for name, pid in pids.items() if pid in active_pids}

    def running_agents(self) -> set[str]:
        return {name for name, process in self.processes.items() if process.popen.poll() is None}

    def kill(self, name: str) -> None:
        if name in self.processes:
            self.processes[name].popen.kill()

    def reap(self, now_s: float, restart_after_s: float) -> Iterator[AgentExit]:
        for name, process in self.processes.items():
            if process.restart_at_s is None and (exit_code := process.popen.poll()) is not None:
                if exit_code == EXIT_RELAUNCH:
                    process.popen = self._start_agent(name, process.throttle)
                    continue
                process.restart_at_s = float("inf")
                may_restart = process.starts.record_exit(time.monotonic())
                if exit_code not in (EXIT_DONE, EXIT_REFUSED):
                    delay_s = 0.0 if self.spares else restart_after_s
                    process.restart_at_s = now_s + (delay_s if may_restart else RETRY_AFTER_S)
                log = self._log_path(name)
                last_line = last_log_line(log) if exit_code > 0 else ""
                reason = describe_exit(exit_code) + (f": {last_line}" if last_line else "")
                yield AgentExit(name, reason, process.starts.num_starts, str(log))
            elif process.restart_at_s is not None and now_s >= process.restart_at_s:
                started = self._activate_spare(process) or self._start_agent(name, process.throttle)
                process.popen = started
                process.restart_at_s = None
                process.starts.record_start(time.monotonic())

    def _activate_spare(self, process: AgentProcess) -> StartedProcess | None:
        """Give the name of an agent that died to a spare, if there is one."""
        line = json.dumps([process.name, _duty_cycle(process.throttle).fraction])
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

    def close(self) -> None:
        """End all agents and spares, and remove their control groups."""
        for spare in self.spares:
            kill_and_wait(spare)
        for process in self.processes.values():
            kill_with_descendants(process.popen)
            if process.throttle is not None:
                process.throttle.close()
        remove_orphan_groups()  # An earlier coordinator's groups may have been in use until now.


def _busy_pid(process: ProcessHandle, server: ForkServer | None) -> int:
    """Return a process's ID, or that of the fork server while it imports for that process."""
    is_awaited = process.pid == NO_PID and process.poll() is None
    return server.pid if server and is_awaited else process.pid


def _command_line(pid: int) -> list[str]:
    """Return a process's command line, or [] if it has ended or belongs to another user."""
    try:
        return psutil.Process(pid).cmdline()
    except psutil.Error:
        return []


def _duty_cycle(throttle: Throttle | None) -> DutyCycle:
    return throttle.duty if throttle else DutyCycle(1.0)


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
        command = ["coterie.agents.server_process", self.endpoint]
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
            _busy_pid(self.popen, self.fork_server)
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
