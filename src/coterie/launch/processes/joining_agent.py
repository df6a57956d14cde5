"""Takes an agent from its key to its process: checks access, enters a workspace, imports torch."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.launch.display.waiting import wait_until
from coterie.launch.processes.join_settings import LendSettings
from coterie.machine.compute.devices import announce_device, visible_gpus
from coterie.machine.dependencies.torch_import import import_torch, rare_collections
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import is_listening
from coterie.machine.processes.python_command import allow_imports_from_working_folder

if TYPE_CHECKING:
    from coterie.cluster.transport.control.keys import JoinKey
    from coterie.machine.processes.parent_process import ProcessWatchdog

AGENT_MODULE = "coterie.launch.processes.agent_process"


def join_as_agent(
    endpoint: str,
    read_key: Callable[[], Path | JoinKey],
    name: str | None,
    settings: LendSettings,
    beside: str,
) -> int:
    """Work as one agent in this process, and return the exit code.

    `beside` is PID@DUTY. The PID is that of the run that has started this agent, or else 0.
    `read_key` may prompt the user, so it is called only after the other arguments are checked.
    """
    pid, _, duty = beside.partition("@")
    parent_pid = int(pid)
    watch = _watch_parent(parent_pid)
    agent_name = choose_name(name)
    from coterie.cluster.received.run_files import RunFiles
    from coterie.data.pretrained.private_models import MODELS_PERMISSION, withholding_models
    from coterie.machine.limits.throttle import DutyCycle
    from coterie.scripts.relaunch import JoinCommand

    rest_s = DutyCycle(float(duty)).rest_s
    join_key = read_key()
    if not parent_pid:
        ahead = partial(import_ahead, settings, "")
        may_rename = name is None
        agent_name = _check_access(endpoint, join_key, agent_name, settings.wait, may_rename, ahead)
        exit_code = _join_in_workspace(endpoint, join_key, {agent_name: {}}, settings)
        if exit_code is not None:
            return exit_code
    arguments = [
        endpoint,
        f"--name={agent_name}",
        f"--beside={beside}",
        *settings.agent_arguments(),
    ]
    command = JoinCommand(arguments, join_key)
    files = None
    if parent_pid:
        allow_imports_from_working_folder()
    else:
        command.prepare()
        files = RunFiles(endpoint, join_key, agent_name, settings.root, settings.runs)
    # An agent that the run has started is on the owner's machine, so it may call any module.
    allowed_modules = ("*",) if parent_pid else tuple(settings.allow or ())
    shares_models = settings.accept_code or bool({"*", MODELS_PERMISSION} & {*allowed_modules})
    with files or nullcontext(), nullcontext() if shares_models else withholding_models():
        import_torch(AGENT_MODULE)
        from coterie.launch.processes import agent_process as agent

        if not parent_pid:
            _announce_agent_device()
        join_settings = agent.JoinSettings(
            endpoint,
            join_key,
            settings.root,
            watch,
            settings.accept_code,
            allowed_modules,
            is_preemptible=True,
            files=files,
            command=command,
            entry_points=tuple(settings.only or ()),
        )
        exit_code = agent.main(agent_name, join_settings, settings.threads, rest_s)
        if files is not None:
            files.has_failed = bool(exit_code)
    return exit_code


def join_with_gpus(
    endpoint: str,
    key: Path | JoinKey,
    name: str | None,
    settings: LendSettings,
    gpus: Sequence[str],
) -> int:
    """Start one agent for each GPU, and return the exit code of the first that fails."""
    from coterie.launch.processes.gpu_agents import gpu_variables, join_in_children

    name = _check_access(endpoint, key, choose_name(name), settings.wait, name is None)
    threads = settings.threads or max(1, int(granted_cores()) // len(gpus))
    settings = replace(settings, all_gpus=False, threads=threads)
    variables = gpu_variables(name, gpus)
    exit_code = _join_in_workspace(endpoint, key, variables, settings)
    if exit_code is not None:
        return exit_code
    return join_in_children([endpoint, *settings.agent_arguments()], key, variables)


def wait_as_spare(
    job: Path, endpoint: str, key: Path, root: Path, threads: int, parent_pid: int
) -> int:
    """Build the task, and replace an agent if one fails. Return the exit code."""
    watch = _watch_parent(parent_pid)
    allow_imports_from_working_folder()
    import_torch(AGENT_MODULE)
    from coterie.launch.processes import agent_process as agent
    from coterie.machine.limits.throttle import DutyCycle

    join_settings = agent.JoinSettings(endpoint, key, root, watch, is_preemptible=True)
    return agent.run_spare(job, join_settings, threads, lambda duty: DutyCycle(duty).rest_s)


def choose_name(name: str | None) -> str:
    """Return the agent's name, by default the host name, or raise JoinError if it is invalid."""
    from coterie.cluster.transport.control.admission import check_agent_name, to_agent_name

    if name is None:
        return to_agent_name(socket.gethostname())
    check_agent_name(name)
    return name


def import_ahead(settings: LendSettings, workload: str) -> None:
    """Import the next of an agent's libraries while the run is starting."""
    from coterie.launch.start.early_imports import import_workload

    # With several GPUs, and on Windows, agents are new processes.
    if settings.is_guest or settings.all_gpus or os.name == "nt":
        return
    if "torch" not in sys.modules:
        import_torch(AGENT_MODULE)
    elif not settings.memory:  # An agent with a limit must not hold libraries that it may not need.
        with rare_collections():
            import_workload(workload)


def _join_in_workspace(
    endpoint: str,
    key: Path | JoinKey,
    variables: Mapping[str, Mapping[str, str]],
    settings: LendSettings,
) -> int | None:
    """If the run sends a workspace, run these agents in it and return their exit code.

    With None, the caller joins as usual. A machine that accepts no code only checks its own copies.
    """
    from coterie.cluster.transport.connection.locator import Locator
    from coterie.cluster.transport.control.keys import JoinKey

    key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if not Locator.of(endpoint, key).has_workspace:
        return None
    from coterie.cluster.workspaces.node_workspace import node_location
    from coterie.launch.processes.workspace_agents import WorkspaceJoin

    if node_location():  # This is one of those agents. A lender has put it in the pairing's folder.
        os.chdir(os.environ["PWD"])
        return None
    workspace = WorkspaceJoin(endpoint, key, [*variables], settings.root)
    if not settings.accept_code:
        workspace.check_own_copies()
        return None
    settings = replace(settings, all_gpus=False, root=Path(), runs=settings.runs.absolute())
    return workspace.run([endpoint, *settings.agent_arguments()], variables)


def _announce_agent_device() -> None:
    announce_device()
    if (num_gpus := len(visible_gpus())) > 1:
        print(f"To join with all {num_gpus} GPUs, add --all-gpus.", file=sys.stderr, flush=True)


def _check_access(
    endpoint: str,
    key: Path | JoinKey,
    name: str,
    waits: bool,
    may_rename: bool,
    while_waiting: Callable[[], None] = lambda: None,
) -> str:
    """Check the key before the slow import of torch, and return the name to join with."""
    from coterie.cluster.transport.control import channel
    from coterie.cluster.transport.control.keys import JoinKey

    join_key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if waits:
        wait_until(lambda: is_listening(endpoint), f"a run at {endpoint}", while_waiting)
    return channel.check_join_key(endpoint, join_key, name, channel.CONNECT_TIMEOUT_S, may_rename)


def _watch_parent(parent_pid: int) -> ProcessWatchdog:
    """Start watching the parent process, so that its exit is noticed even during imports."""
    from coterie.machine.processes.parent_process import ProcessWatchdog

    watch = ProcessWatchdog(parent_pid)
    if parent_pid:
        watch.start()
    return watch
