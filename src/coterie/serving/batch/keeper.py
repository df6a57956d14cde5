"""Loads a batch job's model on each connected agent, and offers those agents as replicas."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field

from pydantic import TypeAdapter

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import OnChange, RemoteAgent, StageFailed, Workers
from coterie.cluster.workers.wire import Message
from coterie.errors import JobError
from coterie.serving.batch.job import Replica, Replicas
from coterie.serving.batch.messages import ModelInfo

RETRY_S, MAX_RETRY_S = 5.0, 300.0
MAX_FAILED_LOADS = 3
DIFFERS = "Its model has other inputs or outputs. Install the same packages on all machines."


@dataclass
class BatchKeeper:
    """Follows each agent in its own task. `load` calls an agent's `batch.load`."""

    workers: Workers
    replicas: Replicas
    load: Callable[[RemoteAgent], Awaitable[Message]]
    on_change: OnChange
    awaits_others: bool  # whether a better machine may join if all present ones fail
    _first: ModelInfo | None = None
    _num_failures: Counter[str] = field(default_factory=Counter)

    async def keep(self) -> None:
        """Follow the agents until this task is cancelled."""
        tasks: dict[RemoteAgent, asyncio.Task[None]] = {}
        while True:
            self.workers.dismiss(self.workers.leaving)
            self.workers.changed.clear()
            for agent in [each for each in tasks if each.is_lost]:
                tasks.pop(agent).cancel()
            for agent in {*self.workers.agents.values()} - {*tasks}:
                tasks[agent] = self.workers.start(self._follow(agent))
            await self.workers.changed.wait()

    async def _follow(self, agent: RemoteAgent) -> None:
        reason = "Its process has stopped, perhaps for lack of memory."
        while not agent.is_lost:
            try:
                num_failures = self._num_failures[agent.name]
                is_hopeless = agent.is_local or not (self.awaits_others or self._first)
                if is_hopeless and num_failures >= MAX_FAILED_LOADS:
                    raise JobError(f"{agent.name} cannot load the model. {reason}")
                self._num_failures[agent.name] += 1
                with suppress(CallLost):  # A lost agent is reported elsewhere.
                    await self._offer(agent)
            except StageFailed as error:
                if agent.is_local and self._first is None:
                    self.replicas.inbox.put(JobError(error.reason))
                    return
                self.on_change(agent.name, "refused", reason := error.reason)
                self.workers.tell(agent, f"This machine cannot work for the job now: {reason}")
            except Exception as error:
                self.replicas.inbox.put(error)
                return
            num_doublings = min(num_failures, 32)  # A float cannot hold 2**1024.
            await asyncio.sleep(min(RETRY_S * 2**num_doublings, MAX_RETRY_S))

    async def _offer(self, agent: RemoteAgent) -> None:
        """Load the model, and pass chunks to the agent until a call fails."""
        model = TypeAdapter(ModelInfo).validate_json((await self.load(agent)).data)
        self._first = self._first or model
        if model != self._first:
            raise StageFailed(agent.name, DIFFERS)
        del self._num_failures[agent.name]
        loop, failures = asyncio.get_running_loop(), asyncio.Queue[Exception]()

        def end() -> None:
            replica.has_crashed, replica.is_gone = not agent.is_leaving, True

        async def compute(start: int, data: bytes) -> bytes:
            try:
                return (
                    await agent.call("batch.compute", Message({"start": start}, data=data))
                ).data
            except (CallLost, StageFailed) as error:
                end()
                failures.put_nowait(error)
                return b""

        def submit(start: int, data: bytes) -> Future[bytes]:
            return asyncio.run_coroutine_threadsafe(compute(start, data), loop)

        self.replicas.inbox.put(replica := Replica(agent.name, model, submit))
        self.on_change(agent.name, "ready", "")
        try:
            raise await failures.get()
        finally:
            end()
