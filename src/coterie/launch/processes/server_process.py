"""The parameter server's process. Its arguments are the run's endpoint, a key file and a PID."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch

from coterie.cluster.transport.control.admission import GUEST_KEY_FILE, OWN_KEY_FILE, RUN_KEY_FILE
from coterie.cluster.transport.control.channel import ControlClient, make_identity
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.messages import SERVER, Hello, Rejection, Welcome
from coterie.cluster.transport.data.relay import RelayServer
from coterie.errors import EXIT_FAILED, Aborted, CoterieError, TrainingError
from coterie.machine.processes.parent_process import ProcessWatchdog
from coterie.rounds.agents.group.parameter_server import ParameterServer
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.executor import run_effects
from coterie.rounds.agents.welcome import make_hello, receive_welcome
from coterie.separate.agents.update_store import CentralUpdateStore, serve_update_store


class ServerEffectExecutor:
    """Carries out the parameter server's effects with real sockets and clocks."""

    def __init__(self, client: ControlClient, server: RelayServer) -> None:
        self._client = client
        self._server = server

    def __call__(self, effect: Any) -> Any:
        match effect:
            case effects.Now():
                return time.perf_counter()
            case effects.SendMessage(message):
                return self._client.send(message)
            case effects.ReceiveAny(channel):
                return self._receive_any(channel)
            case effects.ReceiveMessage():
                return self._client.inbox.get()
            case effects.ReceiveBytes(channel, _, timeout_s):
                return self._receive_bytes(channel, timeout_s)
            case effects.SendBytes(to, channel, data):
                return self._server.send_message(to, channel, data)
        raise AssertionError(f"no such effect of a server: {effect}")

    def _receive_bytes(self, channel: str, timeout_s: float | None) -> tuple[str, bytes] | None:
        """Wait for a message. The time-out ends a grace window, so it applies even while data
        flows.
        """
        inbox = self._client.inbox
        has_arrived = inbox.wait(lambda: self._server.has_message(channel), timeout_s)
        if inbox.has_urgent():
            raise Aborted("a new membership was announced")
        return self._server.receive_message(channel) if has_arrived else None

    def _receive_any(self, channel: str) -> Any:
        inbox = self._client.inbox
        while True:
            if (order := inbox.get(0.0)) is not None:
                return order
            if self._server.has_message(channel):
                return self._server.receive_message(channel)
            inbox.wait(lambda: self._server.has_message(channel) or inbox.has_message())


def _allowed_keys(run_folder: Path) -> list[bytes]:
    """Return the public keys that may connect: those of local, remote and invited agents."""
    paths = (run_folder / name for name in (OWN_KEY_FILE, RUN_KEY_FILE, GUEST_KEY_FILE))
    return [JoinKey.read(path).agent_public for path in paths if path.exists()]


def serve(endpoint: str, key_path: Path, watch: ProcessWatchdog) -> str:
    """Serve a run until it ends, and return the reason. Raise JoinError if it is not admitted."""
    key = JoinKey.read(key_path)
    client = ControlClient(endpoint, key, make_identity(SERVER))
    watch.last_contact_s = lambda: client.last_received_s
    server = RelayServer(
        _allowed_keys(key_path.parent),
        client.inbox,
        on_rejected=lambda member, reason: client.send(Rejection(member=member, reason=reason)),
    )
    try:
        hello = make_hello(SERVER, server.address, "cpu")
        run_loop = _make_run_loop(hello, receive_welcome(client, hello, endpoint))
        reason = run_effects(run_loop, ServerEffectExecutor(client, server))
        if client.disconnect_reason:
            raise TrainingError(client.disconnect_reason)
        return reason
    finally:
        server.close()
        client.close()


def _make_run_loop(hello: Hello, welcome: Welcome) -> effects.EffectGenerator[str]:
    """Return the loop that serves either a group or the knowledge updates of separate tasks."""
    if welcome.job.get("kind") == "separate":
        return serve_update_store(hello, CentralUpdateStore(float(welcome.job["max_age_s"])))
    return ParameterServer(hello).run_loop()


def main(endpoint: str, key_path: str, parent_pid: str) -> int:
    """Run a server process, and return its exit code."""
    # Agents need the server for their last rounds; the coordinator ends it afterwards.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    watch = ProcessWatchdog(int(parent_pid))
    watch.start()
    torch.set_num_threads(1)
    try:
        print(serve(endpoint, Path(key_path), watch))
    except CoterieError as error:
        print(f"coterie: {error}", file=sys.stderr)
        return EXIT_FAILED
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
