"""Passes batches of tokens through the agents that together hold one language model."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.chain import Hop, run_chain
from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import Message, Tickets
from coterie.llm.generation.cache_layout import CacheBudget
from coterie.llm.generation.request import Sampled
from coterie.llm.generation.scheduler import Batch, Chunk, Release
from coterie.split.generation.wire import Json, read_sampled, write_batch

URGENT = -1  # The first stage would be idle while an embedding waits behind whole batches.

Results = list[list[Sampled | Exception]]  # for each of the `logit_rows` of each chunk

_PIPELINE_NUMBERS = itertools.count()


class Pass(NamedTuple):
    """A batch on its way through a pipeline."""

    number: int  # counts from 0, which makes the stages drop their caches
    batch: Batch
    samplings: list[Json]  # one for each target, and one for each chunk that needs logits


@dataclass
class LocalCores:
    """Divides this machine's cores among the local agents that are computing.

    A single response keeps only one stage busy at a time, which can then use all cores.
    """

    num_cores: int
    busy: list[str] = field(default_factory=list)  # an agent's name for each open call

    @property
    def num_threads(self) -> int:
        return max(1, self.num_cores // len(set(self.busy)))


@dataclass(eq=False)
class GenerationPipeline:
    """Agents that have loaded their shards. It is created in the event loop that calls them."""

    agents: Sequence[RemoteAgent]
    routes: Routes
    cores: LocalCores
    cache_tokens: int
    batch_tokens: int
    budgets: tuple[CacheBudget, ...]  # one for each agent
    share: float = 1.0  # of the requests, among all pipelines
    is_closed: bool = False  # set before any of its agents loads another shard

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._number = next(_PIPELINE_NUMBERS)
        self._entrance = asyncio.Lock()  # No batch may overtake one that awaits its embeddings.
        # The last stage embeds each new token and the likely next draft, which saves a call.
        self._embedded: dict[int, tuple[Chunk, Tensor]] = {}

    @property
    def is_broken(self) -> bool:
        """Whether one of its agents has been lost."""
        return any(agent.is_lost for agent in self.agents)

    @property
    def is_frozen(self) -> bool:
        """Whether one of its agents has stopped working."""
        return any(agent.is_frozen for agent in self.agents)

    @property
    def is_usable(self) -> bool:
        return not (self.is_closed or self.is_broken)

    def submit(self, work: Pass) -> Future[Results]:
        """Start a pass from any thread. It can fail with `CallLost` or `StageFailed`."""
        return asyncio.run_coroutine_threadsafe(self._run(work), self._loop)

    async def _run(self, work: Pass) -> Results:
        async with self._entrance:
            tensors = {"hidden": await self._embed(work.batch)}
        values = {"pipeline": self._number, "number": work.number, **write_batch(work.batch)}
        hops = [Hop(agent, partial(self._forward, agent, values)) for agent in self.agents[:-1]]
        last = self.agents[-1]
        values = {**values, "samplings": work.samplings}
        hops.append(Hop(last, partial(self._forward, last, values)))
        response = (await run_chain(self.routes, hops, Message(tensors=tensors)))[-1]
        sampled = map(read_sampled, response.values["sampled"])
        results: Results = [
            [next(sampled) for _ in chunk.logit_rows] for chunk in work.batch.chunks
        ]
        self._keep_embeddings(work, response)
        return results

    async def _embed(self, batch: Batch) -> Tensor:
        """Return the first stage's input, of the shape (1, tokens, hidden size)."""
        rows: dict[Chunk, Tensor] = {}
        for chunk in batch.chunks:
            if chunk.id in self._embedded:
                (known, hidden_1TH), size = self._embedded.pop(chunk.id), len(chunk.tokens)
                if (known.start, known.tokens[:size]) == (chunk.start, chunk.tokens):
                    rows[chunk] = hidden_1TH[:, :size]
        if missing := [chunk for chunk in batch.chunks if chunk not in rows]:
            values = {"chunks": [[chunk.start, chunk.tokens] for chunk in missing]}
            response = await self._call(self.agents[-1], "embed", Message(values), URGENT)
            sizes = [len(chunk.tokens) for chunk in missing]
            rows.update(
                zip(missing, torch.split(response.tensors["hidden"], sizes, 1), strict=True)
            )
        return torch.cat([rows[chunk] for chunk in batch.chunks], 1)

    def _keep_embeddings(self, work: Pass, response: Message) -> None:
        if work.number == 0:
            self._embedded.clear()
        for change in work.batch.changes:
            if isinstance(change, Release):
                self._embedded.pop(change.id, None)
        keys = [chunk.id for chunk in work.batch.chunks if chunk.needs_logits]
        row = 0
        for key, (start, tokens) in zip(keys, response.values["embedded"], strict=True):
            hidden_1TH = response.tensors["hidden"][:, row : row + len(tokens)]
            self._embedded[key] = Chunk(key, start, tuple(tokens), True), hidden_1TH
            row += len(tokens)

    async def _forward(
        self, agent: RemoteAgent, values: Json, previous: Message, tickets: Tickets | None
    ) -> Message:
        if not agent.is_local:
            return await self._call(agent, "forward", Message(values, previous.tensors), 0, tickets)
        self.cores.busy.append(agent.name)
        try:
            request = Message({**values, "num_threads": self.cores.num_threads}, previous.tensors)
            return await self._call(agent, "forward", request)
        finally:
            self.cores.busy.remove(agent.name)

    async def _call(
        self,
        agent: RemoteAgent,
        name: str,
        request: Message,
        priority: int = 0,
        tickets: Tickets | None = None,
    ) -> Message:
        if not self.is_usable:
            raise CallLost(agent.name, was_sent=False)
        return await agent.call(f"generate.{name}", request, priority, tickets)
