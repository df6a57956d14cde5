"""The server's link to real guests, with their keys, connections and heartbeats."""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import coterie
from coterie.cluster.transport.connection.silence import MIN_SILENCE_S, TcpState, silence_limit_s
from coterie.cluster.transport.control.guest_channel import Arrival, GuestServer, Oversized
from coterie.cluster.transport.control.key_files import (
    COORDINATOR_KEY_FILE,
    guest_key_file,
    read_key_files,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.federation import messages
from coterie.federation.messages import (
    AskTerms,
    FederationMessage,
    Join,
    Leave,
    Notice,
    Refusal,
    TermsOffer,
)
from coterie.federation.privacy_account import UNKNOWN
from coterie.federation.roster import Roster, Wait
from coterie.federation.terms import Terms
from coterie.runs.folder.liveness import mark_alive

POLL_S = 0.1
# A guest's process is lost after this silence, and its machine sooner. Heartbeats continue while it
# trains.
SILENT_S = 10.0
MAX_GREETINGS_PER_S = 4  # per guest, because each needs a large response


class NetworkLink:
    """Carries all messages of a run over one port."""

    is_real = True

    def __init__(
        self, terms: Terms, names: Sequence[str], listen: str, given_keys: Path | None = None
    ) -> None:
        self._given_keys = given_keys
        self._terms = terms
        self._digest = terms.digest
        self._names = names
        self._listen = listen
        self._max_bytes = messages.max_message_bytes(terms.num_values)
        self._connections: dict[str, bytes] = {}  # only guests that have consented
        # Only time spent listening counts: a busy or suspended coordinator loses no guests.
        self._listened_s = self._checked_s = 0.0
        self._heard_s: dict[str, float] = {}
        self._num_greetings: Counter[str] = Counter()

    def open(self, folder: Path, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Start listening. A resumed run uses the same keys and port as before."""
        # The checkpoint of a simulation has no ID, and its budget must not start afresh.
        budget_id = saved.get("budget_id", UNKNOWN) if saved else secrets.token_hex(8)
        self._terms = self._terms.model_copy(update={"budget_id": budget_id})
        host, _, port = self._listen.rpartition(":")
        saved = saved if self._given_keys or (folder / COORDINATOR_KEY_FILE).exists() else {}
        secret, keys = load_or_make_guest_keys(folder, self._names, self._given_keys)
        names = {key.agent_public: name for name, key in keys.items()}
        listen = f"{host}:{int(port) or saved.get('port', 0)}"
        self._folder, self._server = folder, GuestServer(listen, secret, names, self._max_bytes)
        self._heard_s = {name: 0.0 for name in saved.get("present", ()) if name in keys}
        return {"endpoint": self._server.endpoint}

    def admit(self, roster: Roster) -> None:
        """Treat the guests that were present before a restart as still present."""
        for name in self._heard_s:
            roster.join(name)

    def wait(self, roster: Roster, wait: Wait, should_stop: Callable[[], bool]) -> None:
        """Send and receive messages until the wait is over."""
        deadline_s = self._listened_s + wait.timeout_s
        while True:
            while roster.outbox:
                name, message = roster.outbox.popleft()
                self._send(self._connections.get(name), message)
            if wait.is_over() or should_stop() or self._listened_s >= deadline_s:
                return
            began_s = time.monotonic()
            if arrival := self._server.receive(POLL_S):
                self._take(roster, arrival)
            self._listened_s += min(time.monotonic() - began_s, 2 * POLL_S)
            if self._listened_s - self._checked_s >= 1:
                self._each_second(roster)

    def warnings(self) -> list[str]:
        """Return no warnings. Each real guest checks its own number of records when it joins."""
        return []

    def round_fields(self) -> dict[str, Any]:
        """Return no extra fields, since events already carry the real time."""
        return {}

    def state(self, roster: Roster) -> dict[str, Any]:
        """Return what `open` needs to resume."""
        port = int(self._server.endpoint.rpartition(":")[2])
        return {"port": port, "present": sorted(roster.present), "budget_id": self._terms.budget_id}

    def close(self, is_over: bool) -> None:
        """Close the port. Unless the run is over, keep its keys so that guests can reconnect."""
        if is_over:
            for connection in self._connections.values():
                self._dismiss(connection, messages.RUN_IS_OVER)
            for name in (COORDINATOR_KEY_FILE, *map(guest_key_file, self._names)):
                (self._folder / name).unlink(missing_ok=True)
        self._server.close()

    def _take(self, roster: Roster, arrival: Arrival) -> None:
        name, connection, data = arrival
        if has_joined := connection == self._connections.get(name):
            self._heard_s[name] = self._listened_s
            if name not in roster.present:  # it was considered lost
                roster.join(name)
        if isinstance(data, Oversized):
            expected = f"{self._max_bytes:,} bytes at most"
            roster.refuse_answer(name, Refusal("length", expected, f"{data.num_bytes:,}"))
            return
        message = None if data is None else roster.read(name, data)
        if isinstance(message, AskTerms | Join):
            self._num_greetings[name] += 1
            if self._num_greetings[name] <= MAX_GREETINGS_PER_S:
                self._greet(roster, name, connection, message)
        elif has_joined and isinstance(message, Leave):
            del self._connections[name]
            roster.leave(name, "left")
        elif has_joined and message is not None:
            roster.take(name, message)

    def _greet(
        self, roster: Roster, name: str, connection: bytes, message: AskTerms | Join
    ) -> None:
        if isinstance(message, AskTerms):
            payload = self._terms.to_bytes()
            self._send(
                connection, TermsOffer(name=name, version=coterie.__version__, payload=payload)
            )
        elif message.terms != self._digest:
            self._dismiss(connection, "its terms have changed. Join again to review them")
        else:
            if (earlier := self._connections.get(name, connection)) != connection:
                self._dismiss(earlier, "another process has joined with this key")
            self._connections[name], self._heard_s[name] = connection, self._listened_s
            roster.join(name)

    def _each_second(self, roster: Roster) -> None:
        self._checked_s = self._listened_s
        self._num_greetings.clear()
        mark_alive()
        states = self._server.tcp_states()
        for name in sorted(roster.present):
            state = states.get(self._connections.get(name, b""), TcpState(0.0, 0.0))
            silent_s = self._listened_s - self._heard_s[name]
            floor_s = MIN_SILENCE_S if state.remaining_s() < 0 else SILENT_S
            if silent_s > silence_limit_s(state.round_trip_s, floor_s):
                roster.leave(name, "lost", f"silent for {silent_s:.0f} s")

    def _dismiss(self, connection: bytes, reason: str) -> None:
        self._send(connection, Notice(text=reason, is_dismissal=True))

    def _send(self, connection: bytes | None, message: FederationMessage) -> None:
        if connection is not None:
            self._server.send(connection, messages.encode(message))


def load_or_make_guest_keys(
    folder: Path, names: Sequence[str], given: Path | None = None
) -> tuple[bytes, dict[str, JoinKey]]:
    """Return the server's secret and each guest's key.

    They come from `given` or from the run folder, or are generated. Each guest has its own key, so
    that nobody can pose as several guests.
    """
    if given is not None:
        pairs = read_key_files(given, names)
        return pairs[0].server_secret, {n: p.join_key for n, p in zip(names, pairs, strict=True)}
    own_path = folder / COORDINATOR_KEY_FILE
    paths = {n: folder / guest_key_file(n) for n in names}
    keys = {
        n: JoinKey.read(path) for n, path in paths.items() if path.exists() and own_path.exists()
    }
    if keys:
        own = CoordinatorKeys.read(own_path, next(iter(keys.values())))
    else:
        own = CoordinatorKeys.make()
        own.write(own_path)
    for name in paths.keys() - keys.keys():
        keys[name] = JoinKey.for_same_server(own.join_key)
        keys[name].write(paths[name])
    return own.server_secret, keys
