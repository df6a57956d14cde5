"""Starts, watches and ends one agent on a node of a Ray cluster.

The watching actor may die at any time with Ray's own processes. The agent outlives it, and the next
actor adopts it. Ray kills the children of its workers, so the agent's parent is a shell.
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

import coterie
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.workspaces.node_workspace import Lacked, NodeWorkspace, ProjectAccess, Start
from coterie.cluster.workspaces.plan import workspaces_folder
from coterie.errors import JoinError
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.host.identity import user_id
from coterie.machine.processes.child_process import (
    EXIT_UNKNOWN,
    AdoptedProcess,
    last_log_line,
    start_process,
)
from coterie.machine.processes.fork_client import FAST_DNS_ENV
from coterie.machine.processes.python_command import module_command

# The script prints the agent's process ID first, and its exit code last.
LAUNCH_SCRIPT = '"$@" >&2 & echo $!; wait $!; echo $?'
CLIENT_ENV_PATTERN = re.compile(r"RAY_(AUTH_|USE_TLS|TLS_|TMPDIR)")  # a client needs these


@dataclass(frozen=True)
class AgentLaunchSpec:
    """Which agent to start on a node, and how it reaches its run."""

    run_id: str  # tells agents of different runs on one machine apart
    name: str
    endpoint: str
    key: str = field(repr=False)
    root: str = "."
    num_threads: int = 1
    code_args: tuple[str, ...] = ()  # options with which it accepts the run's code
    cluster: str = ""  # the cluster's address, for its data sets
    memory_bytes: int | None = None
    project: ProjectAccess | None = None

    def command(self, key_file: Path) -> list[str]:
        """Return the command that starts the agent."""
        command = module_command("coterie.cli", "join", self.endpoint, "--name", self.name)
        command += ["--key", str(key_file), "--root", self.root]
        command += ["--threads", str(self.num_threads), "--allow", "*"]
        return [*command, *self.code_args]


def agent_environment(base_env: Mapping[str, str], cluster: str) -> dict[str, str]:
    """Return an agent's environment, keeping only those Ray variables a client needs.

    >>> environment = agent_environment({"RAY_JOB_ID": "1", "RAY_AUTH_MODE": "token"}, "h:6379")
    >>> sorted(name for name in environment if name.startswith("RAY_"))
    ['RAY_ADDRESS', 'RAY_AUTH_MODE']
    """
    inherited = {
        k: v for k, v in base_env.items() if not k.startswith("RAY_") or CLIENT_ENV_PATTERN.match(k)
    }
    source_folder = str(Path(coterie.__file__).parents[1])
    path = os.pathsep.join(filter(None, (source_folder, inherited.get("PYTHONPATH", ""))))
    cluster_env = {"RAY_ADDRESS": cluster} if cluster else {}
    inherited.setdefault("PYTHONHASHSEED", "0")  # as for local agents
    inherited.pop("OMP_NUM_THREADS", None)  # Ray sets it; the agent has --threads
    return {**inherited, **FAST_DNS_ENV, **cluster_env, "PYTHONPATH": path}


class NodeAgent:
    """Controls one agent on this machine. It runs as a Ray actor on the agent's node.

    >>> spec = AgentLaunchSpec("run", "pi", "192.0.2.7:7000", "coterie:...")
    >>> NodeAgent(spec).pid()
    0
    """

    def __init__(self, spec: AgentLaunchSpec) -> None:
        self._spec = spec
        self._folder = Path(tempfile.gettempdir(), f"coterie-{user_id()}", spec.run_id, spec.name)
        self._pid = 0
        self._workspace: NodeWorkspace | None = None

    def pid(self) -> int:
        """Return the agent's process ID, or 0 before it has started."""
        return self._pid

    def watch(self) -> tuple[int, str]:
        """Start or adopt the agent, wait for it, and return its exit code and last log line."""
        self._secure_folder()
        if project := self._spec.project:
            path = workspaces_folder(self._folder.parents[1]) / f"job-{self._spec.run_id}"
            self._workspace = NodeWorkspace(project, path, self._folder)
        exit_code = EXIT_UNKNOWN if self._running_pid() else self._run_agent()
        if running_pid := self._running_pid():  # adopted, or its shell ended first
            self._pid = running_pid
            AdoptedProcess(running_pid).wait()
        self._remove_files()
        return exit_code, last_log_line(self._folder / "agent.log")

    def lacked(self) -> Lacked:
        """Return what the job has missed on this node since the last call."""
        return self._workspace.lacked() if self._workspace else Lacked([], [])

    def kill(self, pid: int) -> None:
        """Kill the agent with signal 9, if it still has this process ID."""
        if pid == self._running_pid():
            AdoptedProcess(pid).kill()

    def end(self) -> None:
        """Kill the agent and remove its files, because the run is over."""
        if pid := self._running_pid():
            AdoptedProcess(pid).kill()
        self._remove_files()
        if self._workspace:
            self._workspace.clear()

    def _secure_folder(self) -> None:
        """Make the agent's folder, which holds its key, unreadable for other users."""
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        for folder in (self._folder.parents[1], self._folder.parent, self._folder):
            if folder.stat().st_uid != user_id():
                raise JoinError(
                    f"{folder} belongs to another user than the one that Ray runs as. Remove it, "
                    "or set TMPDIR."
                )
            folder.chmod(0o700)

    def _run_agent(self) -> int:
        key_file = self._folder / "join.key"
        log_file = self._folder / "agent.log"
        JoinKey.parse(self._spec.key).write(key_file)
        limit = limit_environment(self._spec.memory_bytes)
        start = Start(self._folder, self._spec.root, {})
        if self._workspace:
            start = self._workspace.enter(self._spec.name)
        command = replace(self._spec, root=start.root).command(key_file)
        with log_file.open("ab") as log_stream:
            shell = start_process(
                ["sh", "-c", LAUNCH_SCRIPT, "agent", *command],
                cwd=start.folder,
                env=agent_environment(os.environ | start.variables, self._spec.cluster) | limit,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log_stream,
                is_detached=True,
            )
        assert shell.stdout is not None
        pid = int(shell.stdout.readline() or 0)
        with suppress(psutil.NoSuchProcess):
            began_s = psutil.Process(pid).create_time()
            (self._folder / "agent.pid").write_text(f"{pid} {began_s}")
        self._pid = pid
        exit_line = shell.stdout.readline()
        shell.wait()
        exit_code = int(exit_line) if exit_line else EXIT_UNKNOWN
        # A shell adds 128 to the number of a signal.
        return 128 - exit_code if 128 < exit_code < 192 else exit_code

    def _running_pid(self) -> int:
        """Return the agent's process ID, whichever actor started it, or 0."""
        try:
            pid, began_s = (self._folder / "agent.pid").read_text().split()
            process = psutil.Process(int(pid))
            is_same = process.create_time() == float(began_s)
            return process.pid if is_same and AdoptedProcess(process.pid).poll() is None else 0
        except OSError, ValueError, psutil.Error:
            return 0

    def _remove_files(self) -> None:
        for name in ("agent.pid", "join.key"):
            (self._folder / name).unlink(missing_ok=True)
