"""Runs an agent with separate tasks, and connects it to the store of knowledge updates."""

from __future__ import annotations

from collections.abc import Callable

from coterie.agents.runtime.executor import AgentEffectExecutor, run_effects
from coterie.agents.separate.agent import SeparateAgent
from coterie.agents.separate.update_store import RemoteUpdateStore, TopicUpdateStore, UpdateRouting
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.machine.torch_device import best_device
from coterie.transport.control.messages import Hello
from coterie.transport.data.kafka import KafkaTopic
from coterie.transport.data.relay import ServerTransport


class UpdateStoreConnection:
    """This process's connection to the update store, whose address may change."""

    def __init__(
        self,
        sharing: KnowledgeSettings | None,
        connect: Callable[[str], ServerTransport],
        own_name: str,
    ) -> None:
        self._connect = connect
        self._transport: ServerTransport | None = None
        sharing = sharing or KnowledgeSettings(groups="none")
        self._remote_store = RemoteUpdateStore(max_age_s=sharing.max_age_s)
        self._topic_store = _open_topic_store(sharing, own_name) if sharing.store else None
        self._address = ""

    @property
    def update_store(self) -> RemoteUpdateStore | TopicUpdateStore:
        """The broker's topic if the job names one, and otherwise the server's store."""
        return self._topic_store or self._remote_store

    def configure(self, address: str, routing: UpdateRouting) -> None:
        """Connect to the store at this address, and send and receive these updates only."""
        self.update_store.set_routing(routing)
        if self._topic_store is None and address and address != self._address:
            self.close()  # a store before this one has died
            self._address = address
            self._transport = self._connect(address)
            self._remote_store.connect(self._transport)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


def run_separate_agent(
    job: Job,
    hello: Hello,
    connect: Callable[[str], ServerTransport],
    execute: AgentEffectExecutor,
) -> str:
    """Train until the coordinator says to stop, and return its reason."""
    connection = UpdateStoreConnection(job.knowledge, connect, hello.name)
    try:
        agent = SeparateAgent(
            job, hello, connection.update_store, connection.configure, device=best_device()
        )
        return run_effects(agent.run_loop(), execute)
    finally:
        connection.close()


def _open_topic_store(sharing: KnowledgeSettings, own_name: str) -> TopicUpdateStore:
    return TopicUpdateStore(KafkaTopic(sharing.store, own_name), sharing.max_age_s)
