"""Starts the agents' fork server early, so that it imports while the command prepares the run."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from coterie.engines.processes.fork_client import ForkServer

if TYPE_CHECKING:
    from coterie.config.job import Job

FORK_VARIABLE = "COTERIE_FORK"
Workload = Literal["script", "task", "language_model"]

_running: ContextVar[ForkServer | None] = ContextVar("fork_server", default=None)


def can_fork() -> bool:
    """Return whether agents may be forked. The system libraries of macOS do not allow it."""
    is_off = os.environ.get(FORK_VARIABLE, "").lower() in ("off", "0", "false", "no")
    return sys.platform == "linux" and not is_off


@contextmanager
def fork_server(workload: Workload, source: Path | None = None) -> Iterator[ForkServer | None]:
    """Run a fork server, unless an enclosing block has one. `source` is the user's first module."""
    with ExitStack() as stack:
        if _running.get() is None and can_fork():
            with suppress(OSError):  # A sandbox may forbid the server's kind of socket.
                server = ForkServer.start("coterie.launch.preload", workload, str(source or ""))
                stack.callback(_running.reset, _running.set(stack.enter_context(server)))
        yield _running.get()


def fork_server_for(job: Job) -> AbstractContextManager[ForkServer | None]:
    """Run a fork server if the job is known to have agent processes on this machine."""
    from coterie.config.language_model import LanguageModelSpec
    from coterie.config.user_code import called_names

    if job.engine.kind != "local" or job.agents.local == 0:
        return nullcontext()
    if job.script is not None:
        return fork_server("script", Path(job.root, job.script.path))
    if job.agents.local in (1, "auto") and not job.agents.remote:
        return nullcontext()
    modules = {call.partition(":")[0] for call in called_names(job)}
    own = [name for name in modules if name.partition(".")[0] not in ("torch", "coterie")]
    if isinstance(job.task, LanguageModelSpec) and not own:
        return fork_server("language_model")
    # Of several modules, any one might prepare the environment for the imports of the others.
    return fork_server("task", Path(job.root, f"{own[0]}.py") if len(own) == 1 else None)


def stop_fork_server() -> None:
    """Free the memory of a server that was started for a run that turns out not to need it."""
    from coterie.machine.child_process import AdoptedProcess

    if (server := _running.get()) is not None:
        AdoptedProcess(server.pid).kill()
