"""Starts a queued job's agent or command on a lent device, once its workspace is ready."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN
from coterie.cluster.workspaces.session import EXIT_FILE, OUTPUT_FILE, Setup, WorkspaceSession
from coterie.config.hidden_secrets import SECRETS_VARIABLE
from coterie.errors import EXIT_FAILED, EXIT_TERMINATED, JobError, quoted
from coterie.machine.processes.fork_client import agent_environment
from coterie.machine.processes.python_command import module_command
from coterie.pool.lending.background import AWAITED_VARIABLE
from coterie.pool.lending.lent_process import MAX_LEAVE_S, Interpreter, LentProcess

COMMAND_MODULE = "coterie.pool.lending.command"
DISMISSED_S = 20.0  # after which the processes of a job that has ended are killed


class VisitingProcess:
    """Acts like a `LentProcess`, but starts only once the job's workspace is ready here."""

    def __init__(
        self,
        session: WorkspaceSession,
        arguments: Sequence[str],
        max_threads: int,
        start: Callable[..., LentProcess],
        is_script: bool = False,
    ) -> None:
        self.began_s = time.monotonic()
        self.is_leaving = False
        self._session = session
        self._arguments = arguments
        self._max_threads = max_threads
        self._start = start
        self._process: LentProcess | None = None
        self._exit_code: int | None = None
        self._error = ""
        self._is_script = is_script
        self._awaited_file = session.own_folder / f"awaited-{secrets.token_hex(4)}"
        session.users.add(self)

    def pids(self) -> list[int]:
        return self._process.pids() if self._process else []

    def awaited(self) -> str:
        """Describe the processes that outlive the job's command or script, or return ""."""
        with suppress(OSError):
            return self._awaited_file.read_text("utf-8")
        return ""

    def stop(self, deadline_s: float = MAX_LEAVE_S) -> None:
        self.is_leaving = True
        self._session.is_leaving |= all(each.is_leaving for each in self._session.users)
        if self._process and self._exit_code is None:
            is_agent = not (self._is_command or self._awaited_file.exists())
            self._process.stop(deadline_s if is_agent else min(deadline_s, DISMISSED_S))

    def kill(self) -> None:
        if self._process:
            self._process.kill()

    def poll(self) -> int | None:
        """Return the exit code once the files are sent, or at once if the device is needed."""
        session = self._session
        if session.is_dismissed:
            self.stop(DISMISSED_S)
        if self._exit_code is None:
            self._exit_code = self._process.poll() if self._process else self._begin()
            if self._exit_code is not None:
                if self._process:  # The log of a command is deleted when the session ends.
                    self._error = self._process.last_words()
                if self._awaited_file.exists() and not self._is_command:
                    with suppress(OSError):  # The script's run has ended, but not its work.
                        (session.own_folder / EXIT_FILE).write_text(str(EXIT_TERMINATED), "ascii")
                session.users.remove(self)
                if not session.users:
                    session.end(self._exit_code)
        return self._exit_code if session.is_over or session.users or self.is_leaving else None

    def last_words(self) -> str:
        return self._error

    @property
    def _is_command(self) -> bool:
        return bool(self._session.setup and self._session.setup.words)

    def _begin(self) -> int | None:
        error = self._session.error
        if self.is_leaving:
            return EXIT_FAILED
        if self._session.setup and not error:
            try:
                self._process = self._launch(self._session.setup)
            except (OSError, ValueError) as failure:
                error = failure
        if error is None:
            return None
        self._error = quoted(error)
        return EXIT_CANNOT_RUN if isinstance(error, JobError) else EXIT_FAILED

    def _launch(self, setup: Setup) -> LentProcess:
        options: dict[str, object] = {"folder": setup.folder} if setup.folder else {}
        awaited = {AWAITED_VARIABLE: str(self._awaited_file)} if self._is_script else {}
        if setup.words:
            folder = self._session.own_folder
            arguments = [COMMAND_MODULE, str(folder / EXIT_FILE), *setup.words]
            variables = {"PYTHONUNBUFFERED": "1", **setup.variables, **awaited}
            interpreter = Interpreter(setup.python, variables)
            options |= {"log": folder / OUTPUT_FILE, "server": None}
            return self._start(arguments, interpreter=interpreter, **options)
        arguments = [*self._arguments]
        # The number of threads changes the rounding. The machine's owner may have limited it.
        wanted = setup.variables.get("OMP_NUM_THREADS", "")
        if wanted.isdecimal() and 0 < int(wanted) < self._max_threads:
            arguments.append(f"--threads={wanted}")
        if setup.root:
            arguments.append(f"--root={setup.root}")
        variables = agent_environment(setup.variables)
        awaited_file = self._awaited_file if self._is_script else None
        if SECRETS_VARIABLE in setup.variables:
            arguments = [COMMAND_MODULE, "", *module_command(*arguments, python=setup.python)]
            options["server"] = None
            variables |= awaited
            awaited_file = None  # Only the wrapper can hide the secrets in command lines.
        interpreter = Interpreter(setup.python, variables, awaited_file)
        return self._start(arguments, interpreter=interpreter, **options)
