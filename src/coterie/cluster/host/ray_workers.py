"""Supervises workers on a Ray cluster from the host's process.

A separate process, the placer, is the cluster's client. If it exits with the cluster, it is
restarted and adopts the running agents.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coterie.cluster.host.supervisor import HostAddress, WorkerExit, WorkerSupervisor
from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.machine.console.standard_streams import read_available
from coterie.machine.processes.child_process import last_log_line, start_process
from coterie.machine.processes.python_command import module_command
from coterie.runs.log import events

AUTH_MODE_VAR = "RAY_AUTH_MODE"
PLACER_LOG_NAME = "ray"
RESTART_DELAY_S = 5.0  # until a placer that ended is started again
SHUTDOWN_TIMEOUT_S = 6.0
CHECK_TIMEOUT_S = 30.0
POLL_S = 0.02


def with_token_auth(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with Ray's usage statistics off, and tokens on by default.

    >>> with_token_auth({"RAY_AUTH_MODE": "disabled"})["RAY_AUTH_MODE"]
    'disabled'
    """
    return {AUTH_MODE_VAR: "token", **env, "RAY_USAGE_STATS_ENABLED": "0"}


@dataclass
class RayWorkers(WorkerSupervisor):
    """Sends commands to the placer, and passes its reports to the host."""

    run_folder: Path  # It has the job file that the placer reads.
    log: events.Log
    offers_project: bool = True
    endpoint: str = ""  # of the host
    placer: subprocess.Popen[bytes] | None = None
    restart_at_s: float = 0.0
    cluster: str = ""  # its address, once it was reached
    partial_line: bytes = b""
    is_checked: bool = False
    unchecked: set[str] = field(default_factory=set)  # agents whose last reports are missing

    def start(self, address: HostAddress) -> None:
        """Start the placer, which adopts the agents that still run, and starts the others."""
        address.own_key.write(self.run_folder / OWN_KEY_FILE)
        self.endpoint = address.endpoint
        self._start_placer()

    def _start_placer(self) -> None:
        command = module_command("coterie.engines.ray", "place")
        arguments = [str(self.run_folder), self.endpoint, str(os.getpid())]
        arguments += ["project"] if self.offers_project else []
        pipe = subprocess.PIPE
        with (self.run_folder / f"{PLACER_LOG_NAME}.log").open("ab") as log:
            self.placer = start_process(
                [*command, *arguments],
                env=with_token_auth(os.environ), stdin=pipe, stdout=pipe, stderr=log,
            )  # fmt: skip
        self.partial_line = b""

    def kill(self, name: str) -> None:
        """Kill an agent with signal 9, if its node can be reached."""
        self._send_command(kill=name)

    def reap(self, now_s: float, restart_after_s: float) -> Iterator[WorkerExit]:
        """Yield the agents that have ended since the last call. The placer restarts them."""
        for line in self._read_lines():
            yield from self._handle_report(json.loads(line), now_s)
        if self.placer is not None and (exit_code := self.placer.poll()) is not None:
            self.placer, self.restart_at_s = None, now_s + RESTART_DELAY_S
            last_line = last_log_line(self.run_folder / f"{PLACER_LOG_NAME}.log")
            text = f"The Ray client ended with code {exit_code}: {last_line.removesuffix('.')}."
            self.startup_error = "" if self.cluster else text
            self.log(events.RunWarning(text=f"{text} The agents continue."))
        elif self.placer is None and now_s >= self.restart_at_s:
            self._start_placer()

    def check_results(self, has_finished: Callable[[str], bool]) -> None:
        """Wait until the nodes have reported what the job has missed on them."""
        self._send_command(check=True)
        deadline_s = time.monotonic() + CHECK_TIMEOUT_S
        while (
            self.placer and self.cluster and not self.is_checked and time.monotonic() < deadline_s
        ):
            time.sleep(POLL_S)
            list(self.reap(time.monotonic(), self.restart_after_s))
        # An agent that was lost has been checked until then, and a later one has taken its place.
        names = ", ".join(filter(has_finished, sorted(self.unchecked)))
        if names and self.offers_project:
            self.fatal_error = self.fatal_error or (
                f"Ray has delivered no last report about {names}, so the script may have missed a "
                "file there. Check the cluster with `ray status`, and resume the run."
            )

    def close(self) -> None:
        """End all agents on nodes that can be reached."""
        if self.placer is None:
            return
        self._send_command(end=True)
        try:
            self.placer.wait(SHUTDOWN_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.placer.kill()
            self.placer.wait()
        self.placer = None
        self.restart_at_s = math.inf

    def _handle_report(self, report: Mapping[str, Any], now_s: float) -> Iterator[WorkerExit]:
        match report:
            case {"kind": "ended", "member": name, "reason": reason, "num_starts": count}:
                self.unreachable.pop(name, None)
                ended = WorkerExit(name, reason, count, "the log on its node")
                self.startup_error = self.startup_error or ended.start_failure
                yield ended
            case {"kind": "unreachable", "member": name, "reason": reason}:
                self.unreachable[name] = reason, now_s
                self.log(events.Placed(text=f"{name} cannot be reached: {reason}"))
            case {"kind": "placed", "member": name, "node": node}:
                self.unreachable.pop(name, None)
                self.unchecked.add(name)
                self.log(events.Placed(text=f"{name} on node {node}"))
            case {"kind": "connected", "cluster": cluster}:
                self.cluster = cluster
                self.log(events.Placed(text=f"agents on the cluster at {cluster}"))
            case {"kind": "requested", "num": count}:
                self.log(events.Placed(text=f"requested {count} more nodes from the cluster"))
            case {"kind": "offered", "text": text}:
                self.log(events.Placed(text=f"nodes can receive {text}"))
            case {"kind": "refused", "text": text}:
                self.startup_error = text
            case {"kind": "fatal", "text": text}:
                self.fatal_error = self.fatal_error or text
            case {"kind": "checked", "silent": names}:
                self.is_checked = True
                self.unchecked = {*names}
            case {"kind": "warning", "text": text}:
                self.log(events.RunWarning(text=text))

    def _read_lines(self) -> list[bytes]:
        if self.placer is None or self.placer.stdout is None:
            return []
        self.partial_line += read_available(self.placer.stdout.fileno())
        *lines, self.partial_line = self.partial_line.split(b"\n")
        return lines

    def _send_command(self, **command: Any) -> None:
        if self.placer is not None and self.placer.stdin is not None:
            with suppress(OSError):  # the placer has ended
                self.placer.stdin.write(json.dumps(command).encode() + b"\n")
                self.placer.stdin.flush()
