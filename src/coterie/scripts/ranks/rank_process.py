"""An agent's handle of one rank's process: its environment, its output and its reports."""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import IO, Any

import psutil
from pydantic import TypeAdapter

from coterie.cluster.transport.control.messages import ScriptOutput
from coterie.cluster.transport.control.rank_messages import RankExit, RankSlot
from coterie.errors import EXIT_FAILED
from coterie.machine.compute.devices import gpu_environment
from coterie.machine.processes.child_process import exit_code_if_silent, kill_group, start_process
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.signals import SIGABRT
from coterie.runs.folder.written_files import WORKSPACE_VARIABLE
from coterie.scripts.ranks.contract import RankSetup
from coterie.scripts.user_loop.output.script_output import OutputForwarder

RANK_COMMAND = module_command("coterie.scripts.ranks", is_unbuffered=True)
RELAY_COMMAND = module_command("coterie.machine.console.output_relay")
READ_BYTES = 1 << 16
DRAIN_S = 5.0  # A daemon that the script has started may keep its output open.
FAILED_EXIT_S = 10.0  # A rank that has raised may wait for the other ranks while it exits.
MAX_SUSPENDED_S = 60.0


def torchrun_environment(setup: RankSetup, slot: RankSlot, num_nodes: int) -> dict[str, str]:
    """Return the variables that torchrun would set for a rank."""
    variables: dict[str, object] = {
        **dict.fromkeys(("RANK", "ROLE_RANK"), slot.rank),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), setup.network.world_size),
        **{"LOCAL_RANK": slot.local_rank, "LOCAL_WORLD_SIZE": slot.local_world_size},
        **{"GROUP_RANK": slot.node, "GROUP_WORLD_SIZE": num_nodes, "ROLE_NAME": "default"},
        # Nothing listens there, because groups are formed through the run's own store.
        **{"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 29500},
        "TORCHELASTIC_RUN_ID": setup.job["name"],
        "TORCHELASTIC_RESTART_COUNT": setup.network.attempt - 1,
    }
    if slot.gpus:
        variables |= gpu_environment(slot.gpus)
    elif setup.device == "cpu":  # Otherwise, each rank of Trainer or Accelerate trains alone.
        variables["ACCELERATE_USE_CPU"] = "true"
    return {name: str(value) for name, value in variables.items()}


class RankProcess:
    """A running rank. Create it in the main thread, since it ends with its parent thread."""

    def __init__(
        self, setup: RankSetup, variables: Mapping[str, str], send: Callable[[ScriptOutput], None]
    ) -> None:
        self.rank = setup.network.rank
        self.exit: RankExit | None = None  # set once all reports and output have been passed on
        self._is_queued = WORKSPACE_VARIABLE in os.environ
        self._error: dict[str, Any] = {}
        self._has_script_ended = False
        self._failed_s = float("inf")
        self._running_s = time.monotonic()
        setup.reports.touch()
        self._reports = setup.reports.open("rb")
        self._partial_report = b""
        self._popen = start_process(
            RANK_COMMAND,
            bufsize=0,
            env={"PYTHONHASHSEED": "0", **os.environ, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            is_detached=True,
        )
        self.request(TypeAdapter(RankSetup).dump_json(setup))
        self._pipes = {"stdout": self._popen.stdout, "stderr": self._popen.stderr}
        self._readers = [
            threading.Thread(target=_forward, args=(pipe, name, send), daemon=True)
            for name, pipe in self._pipes.items()
        ]
        for reader in self._readers:
            reader.start()

    def request(self, line: bytes) -> None:
        """Send a line, unless the rank has ended."""
        assert self._popen.stdin is not None
        with suppress(OSError, ValueError):
            self._popen.stdin.write(line + b"\n")

    def poll(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the new reports, and set `exit` if they are the last ones."""
        if self.exit is not None:
            return []
        code = self._popen.poll()
        *lines, self._partial_report = (self._partial_report + self._reports.read()).split(b"\n")
        reports = [(kind, fields) for kind, fields in map(json.loads, lines)]
        for kind, fields in reports:
            self._has_script_ended |= kind == "ended"
            if kind == "error":
                self._error, self._failed_s = fields, time.monotonic()
        if code is not None or self._is_stuck():
            self.close()
            if self._error:
                self.exit = RankExit(code=EXIT_FAILED, **self._error)
            elif self._has_script_ended and code == -SIGABRT:
                self.exit = RankExit(code=0)  # Gloo's threads sometimes abort Python's shutdown.
            else:
                code = self._popen.returncode
                code = code if self._has_script_ended else exit_code_if_silent(code)
                self.exit = RankExit(code=code, fault="machine" if code < 0 else "script")
        return reports

    @property
    def is_failing(self) -> bool:
        """Whether the script has raised an exception, but its process has not ended yet."""
        return bool(self._error) and self.exit is None

    def kill(self) -> None:
        """Kill the rank and the processes that it has started, such as its loaders' workers."""
        if not (self._reports.closed or self._keeps_children):
            kill_group(self._popen)

    @property
    def _keeps_children(self) -> bool:
        """Whether the rank has finished in a queued job, which waits for all its processes."""
        return self._is_queued and self._popen.poll() == 0 and not self._error

    def close(self) -> None:
        """Kill the rank, and pass on the rest of its output."""
        assert self._popen.stdin is not None
        self.kill()
        self._popen.wait()
        while self._readers:
            self._readers.pop().join(DRAIN_S)
        for pipe in self._pipes.values() if self._keeps_children else ():
            with suppress(OSError, ValueError):  # A pipe that is still open must outlive the agent.
                start_process(RELAY_COMMAND, stdin=pipe, stdout=subprocess.DEVNULL)
        self._popen.stdin.close()
        self._reports.close()

    def _is_stuck(self) -> bool:
        now_s = time.monotonic()
        if now_s > self._running_s + 1.0:
            with suppress(psutil.Error):
                if psutil.Process(self._popen.pid).status() != psutil.STATUS_STOPPED:
                    self._running_s = now_s
        return now_s > min(self._failed_s + FAILED_EXIT_S, self._running_s + MAX_SUSPENDED_S)


def _forward(pipe: IO[bytes], stream: str, send: Callable[[ScriptOutput], None]) -> None:
    with pipe, closing(OutputForwarder(send, stream)) as forwarder:
        while data := pipe.read(READ_BYTES):
            forwarder.write(data)
            with suppress(OSError):  # The agent's own output is its log or its terminal.
                os.write(1 if stream == "stdout" else 2, data)
