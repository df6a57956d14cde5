"""Works beside an agent's worker: follows its address, reports its waits and measures links."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any

from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import (
    MAX_PLACE_LENGTH,
    DeliverSigterm,
    Introduction,
    Membership,
    Reconnected,
    SetAside,
)
from coterie.errors import JoinError
from coterie.machine.network.addresses import address_towards
from coterie.machine.processes.activity_meter import ActivityMeter
from coterie.rounds.agents.profiling.links import LinkProber
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.executor import AgentTransports
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.rounds.agents.shared_data import Execute
from coterie.runs.log.event_text import printable
from coterie.sync.collective_ops import CollectiveOp
from coterie.tracebacks import where_thread_stands

LOOK_INTERVAL_S = 4.0  # between two looks at where an agent stands during one long operation
WAITS = (
    effects.ReceiveMessage
    | effects.ReceiveTensor
    | effects.SendTensor
    | effects.ReceiveBytes
    | effects.FormGroup
    | effects.AwaitCollective
    | effects.FinishCollective
    | CollectiveOp
)


class AgentPresence:
    """Fills an agent's heartbeats, and takes the messages that must not wait for its worker."""

    def __init__(self, client: ControlClient, transports: AgentTransports) -> None:
        self._client = client
        self._transports = transports
        self._prober = LinkProber(client.send, transports.dial, transports.measure_link)
        self._waiting_since_s: float | None = None
        self._moved_bytes = 0
        self._moved_s = 0.0
        self._thread_id = threading.get_ident()
        self._meter = ActivityMeter()
        self._effect_s = self._looked_s = time.monotonic()
        self._seen: dict[str, str] = {}
        self._num_connections = client.num_connections
        self._intercept_others = client.intercept
        client.intercept, client.heartbeat_fields = self._intercept, self._heartbeat_fields
        client.post_lists = transports.post
        transports.on_post = client.receive_lists

    def close(self) -> None:
        self._prober.close()

    def watching(self, execute: Execute) -> Execute:
        """Return an executor that records when the worker waits for other machines."""

        def execute_watched(effect: Any) -> Any:
            if isinstance(effect, effects.SendMessage) and isinstance(effect.message, Reconnected):
                effect = effects.SendMessage(self._with_contact(effect.message))
            self._effect_s = time.monotonic()
            if not isinstance(effect, WAITS):
                return execute(effect)
            self._waiting_since_s = time.monotonic()
            try:
                return execute(effect)
            finally:
                self._waiting_since_s, self._effect_s = None, time.monotonic()

        return execute_watched

    def _with_contact(self, message: Reconnected) -> Reconnected:
        endpoint = self._transports.contact or message.hello.endpoint
        hello = message.hello.model_copy(update={"endpoint": endpoint})
        return message.model_copy(update={"hello": hello})

    def _intercept(self, message: object) -> bool:
        if isinstance(message, Membership) and self._transports.contact in message.contacts:
            self._transports.introduce(message.contacts)  # Links open while the worker computes.
        if isinstance(message, Introduction):
            self._transports.introduce([message.contact])
            return True
        if isinstance(message, DeliverSigterm):
            script_sigterm.deliver()
            return True
        if not isinstance(message, SetAside):
            return self._prober.intercept(message) or self._intercept_others(message)
        with suppress(OSError):  # The output may be on a full disk.
            print(printable(message.describe()), flush=True)
        return True

    def _heartbeat_fields(self) -> dict[str, Any]:
        client = self._client
        transports = self._transports
        now_s = time.monotonic()
        if self._num_connections != client.num_connections:
            self._prober.abort()
            with suppress(JoinError, OSError):  # Without a route, the next heartbeat tries again.
                transports.move(address_towards(client.endpoint), client.endpoint)
                self._num_connections = client.num_connections
        if (moved_bytes := transports.moved_bytes) != self._moved_bytes:
            self._moved_bytes = moved_bytes
            self._moved_s = now_s
        since_s = self._waiting_since_s
        waiting_s = 0.0 if since_s is None else max(0.0, now_s - max(since_s, self._moved_s))
        fields = {"endpoint": transports.contact, "waiting_s": waiting_s}
        return {**fields, "handles_sigterm": script_sigterm.has_handler, **self._look(now_s)}

    def _look(self, now_s: float) -> dict[str, str]:
        """Return where the agent stands and what it does, unless it moves on or awaits others."""
        if now_s > self._looked_s + LOOK_INTERVAL_S:
            self._looked_s, self._seen = now_s, {"activity": self._meter.read()}
        is_waiting = self._waiting_since_s is not None and not script_sigterm.was_delivered
        if is_waiting or now_s < self._effect_s + LOOK_INTERVAL_S:
            return {}
        if "place" not in self._seen:
            self._seen["place"] = where_thread_stands(self._thread_id)[-MAX_PLACE_LENGTH:]
        return self._seen
