"""Starts a run's processes early, so that they import while the command prepares the run."""

from __future__ import annotations

import os
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from coterie.launch.start.command_clock import note_group_start
from coterie.machine.limits.resources import granted_cores
from coterie.machine.processes.fork_client import ForkServer
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.standby import Standby, can_stand_by

if TYPE_CHECKING:
    from coterie.config.job import Job

FORK_VARIABLE = "COTERIE_FORK"
Workload = Literal["script", "task", "language_model", "pretrained", "job_file"]
SPLIT_COMMAND = module_command("coterie.launch.processes.split_process")
PRETRAINED_NAMES = ("transformers:AutoTokenizer", "transformers:PreTrainedModel")
WORKLOAD_NAMES = {
    "pretrained": PRETRAINED_NAMES,
    "language_model": (
        "coterie.tasks.fine_tuning:",
        "transformers:AutoModelForCausalLM",
        *PRETRAINED_NAMES,
        "peft:",
    ),
}

_NUM_LOCAL = re.compile(r"\b(?:agents|local)[:=] *(\d+)")
_NUM_REMOTE = re.compile(r"\bremote[:=] *(\d+)")
_running: ContextVar[ForkServer | None] = ContextVar("fork_server", default=None)
_coordinator: ContextVar[Standby | None] = ContextVar("split_coordinator", default=None)


def can_fork() -> bool:
    """Return whether agents may be forked. The system libraries of macOS do not allow it."""
    is_off = os.environ.get(FORK_VARIABLE, "").lower() in ("off", "0", "false", "no")
    # The server's socket must not take the number of a closed standard stream.
    has_streams = None not in (sys.__stdin__, sys.__stdout__, sys.__stderr__)
    return sys.platform == "linux" and has_streams and not is_off


@contextmanager
def fork_server(
    workload: Workload, source: Path | str = "", *overrides: str
) -> Iterator[ForkServer | None]:
    """Run a fork server, unless an enclosing block has one. `source` is a module or a job file."""
    with ExitStack() as stack:
        if _running.get() is None and can_fork():
            with suppress(OSError):  # A sandbox may forbid the server's kind of socket.
                server = ForkServer.start(
                    "coterie.launch.processes.preload", workload, str(source), *overrides
                )
                stack.callback(_running.reset, _running.set(stack.enter_context(server)))
        yield _running.get()


def fork_server_for(job: Job) -> AbstractContextManager[ForkServer | None]:
    """Run a fork server if the job is known to have agent processes on this machine."""
    is_single = job.agents.local in (1, "auto") and not job.agents.remote and job.script is None
    if job.engine.kind != "local" or job.agents.local == 0 or is_single:
        stop_fork_server()
        return nullcontext()
    note_group_start()  # Without a spare core, the server's imports delay everything else.
    return fork_server(*workload_of(job))


def fork_server_for_file(
    path: Path, overrides: Sequence[str]
) -> AbstractContextManager[ForkServer | None]:
    """Run a fork server if a job file seems to have several agents, and a local one among them.

    Loading the job would first take half a second of imports. A wrong guess only costs time.
    """
    with suppress(OSError, ValueError):
        if path.suffix in (".yaml", ".yml") and path.is_file():
            text = "\n".join([path.read_text("utf-8"), *overrides])
            num_local = int([1, *_NUM_LOCAL.findall(text)][-1])
            num_remote = int([0, *_NUM_REMOTE.findall(text)][-1])
            if num_local and num_local + num_remote > 1:
                return fork_server("job_file", path, *overrides)
    return nullcontext()


def fork_server_for_options(
    workload: Workload, num_agents: int | None, invites: bool | None
) -> AbstractContextManager[ForkServer | None]:
    """Run a fork server while a job is written, if `--agents` or `--invite` asks for a group."""
    has_processes = (num_agents or 0) > 1 or (bool(invites) and num_agents != 0)
    has_spare_core = granted_cores() > 1  # Otherwise, its imports would delay the invitation.
    return fork_server(workload) if has_processes and has_spare_core else nullcontext()


def workload_of(job: Job) -> tuple[Workload, Path | str]:
    """Return what a job's agents run, and the user's module that they import first."""
    from coterie.config.language_model import LanguageModelSpec
    from coterie.config.user_code import called_names

    if job.script is not None:
        return "script", Path(job.root, job.script.path)
    modules = {call.partition(":")[0] for call in called_names(job)}
    own = [name for name in modules if name.partition(".")[0] not in ("torch", "coterie")]
    if isinstance(job.task, LanguageModelSpec) and not own:
        return "language_model", ""
    if job.base_model and not own:
        return "pretrained", ""
    # Of several modules, any one might prepare the environment for the imports of the others.
    return "task", Path(job.root, f"{own[0]}.py") if len(own) == 1 else ""


def import_workload(workload: str) -> None:
    """Import the libraries of a pretrained model, if the workload has one."""
    with suppress(ModuleNotFoundError):  # Only LoRA needs PEFT.
        for name in WORKLOAD_NAMES.get(workload, ()):
            pkgutil.resolve_name(name)


@contextmanager
def split_standby(num_agents: int | None) -> Iterator[None]:
    """Start the coordinator and the stages of a language model before its job is known."""
    if can_stand_by():
        with suppress(OSError):
            standby = Standby(SPLIT_COMMAND, {})
            standby.spawn("" if num_agents is None else str(num_agents), stderr=subprocess.PIPE)
            _coordinator.set(standby)
    try:
        yield
    finally:
        stop_split_standby()


def take_split_standby() -> Standby | None:
    """Return the coordinator that `split_standby` has started, which the caller must end."""
    standby = _coordinator.get()
    _coordinator.set(None)
    return standby


def stop_split_standby() -> None:
    """End processes that were started for a run that turns out to have no stages."""
    if standby := take_split_standby():
        standby.close()
        standby.process.stderr.close()


def stop_fork_server() -> None:
    """Free the memory of a server that was started for a run that turns out not to need it."""
    from coterie.machine.processes.child_process import AdoptedProcess

    if (server := _running.get()) is not None:
        AdoptedProcess(server.pid).kill()
