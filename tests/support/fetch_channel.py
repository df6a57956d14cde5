"""A fetch broker and its clients in the threads of one process."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.port_forwarder import PortForwarder, open_listen_socket
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.client import FetchClient


class FetchChannel(ExitStack):
    """Closes the broker and all clients when its `with` block ends."""

    def __init__(self) -> None:
        super().__init__()
        self.keys, self.endpoint = CoordinatorKeys.make(), "127.0.0.1:0"
        self.admission = Admission(frozenset({self.keys.join_key.agent_public}))
        self.start()
        self.callback(self.stop)

    def start(self) -> None:
        self._forwarder = PortForwarder(open_listen_socket(self.endpoint), control_port=0)
        self.endpoint = self._forwarder.endpoint
        self.broker = FetchBroker(self._forwarder, self.keys, self.admission)

    def stop(self) -> None:
        self.broker.close()
        self._forwarder.close()

    def client(self, name: str, key: JoinKey | None = None) -> FetchClient:
        client = FetchClient(self.endpoint, key or self.keys.join_key, name)
        return self.enter_context(closing(client))


def use_cache(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Move the cache of received models, whether or not huggingface_hub is installed."""
    with suppress(ImportError):
        monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(folder))
    monkeypatch.setenv("HF_ASSETS_CACHE", str(folder))
