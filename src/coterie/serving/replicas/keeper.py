"""Routes requests to the agents that hold the whole model, and keeps them up to date."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from coterie.cluster.transport.control.port_forwarder import cancel_all
from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import OnChange, RemoteAgent, Workers, only_losses
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.cluster.workers.transfer import send_files
from coterie.cluster.workers.wire import FORWARDED, REPLICA, Message
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import CoterieError, quoted
from coterie.machine.doubling_delay import DoublingDelay
from coterie.runs.log.event_text import printable
from coterie.serving.loading.source import Source
from coterie.serving.models.model import Context
from coterie.serving.replacing import CHECK_S, MAX_CHECK_S
from coterie.serving.replicas.invitation import Invitation
from coterie.serving.replicas.model_files import run_files
from coterie.serving.replicas.router import MIN_WAIT_S, ReplicaRouter
from coterie.serving.replicas.wire import Frames

MIN_SIMILAR_CONTEXT = 0.9  # Replicas on one machine measure slightly different free memory.

_LOGGER = logging.getLogger("coterie.serving")


@asynccontextmanager
async def open_replicas(
    settings: WorkerSettings,
    on_first: Callable[[str, str, bool, Context | None], object] = lambda *_: None,
    on_change: OnChange = lambda name, state, reason: None,
    invitation: Invitation | None = None,
    max_wait_s: float = MIN_WAIT_S,
) -> AsyncIterator[ReplicaRouter]:
    """Yield the replicas once a local one is ready, or at once if none is local.

    Raises:
        JobError: If a local replica cannot open the model.
    """
    quiet = replace(settings, service=REPLICA, needs_all=False, on_listen=lambda *_: None)
    async with open_workers(quiet, only_losses(on_change)) as agents:
        keeper = ReplicaKeeper(agents, on_change, invitation)
        keeper.router.max_wait_s = max(max_wait_s, MIN_WAIT_S)
        keeping = asyncio.create_task(keeper.keep())
        try:
            if settings.local_names:
                model = await keeper.first_model
                context = Context(*model["context"]) if model["context"] else None
                on_first(model["name"], model["version"], context is not None, context)
            elif invitation is not None:
                source = invitation.source
                version = source.weights(invitation.step).version
                on_first(settings.offer["model"], version, _may_chat(source), None)
            settings.on_listen(agents.endpoint, settings.keys.join_key)
            yield keeper.router
        finally:
            await cancel_all(keeping)


def _may_chat(source: Source) -> bool:
    return isinstance(source.spec, LanguageModelSpec) or (
        source.is_huggingface and (source.path / "generation_config.json").is_file()
    )


class ReplicaKeeper:
    """Follows each agent in a task of its own, so that a slow transfer delays no other replica."""

    def __init__(self, agents: Workers, on_change: OnChange, invitation: Invitation | None) -> None:
        self.router = ReplicaRouter(self._call)
        self.first_model: asyncio.Future[dict[str, Any]] = asyncio.Future()
        self._agents = agents
        self._on_change = on_change
        self._invitation = invitation
        self._ready: dict[str, RemoteAgent] = {}
        self._num_open = Counter[RemoteAgent]()  # the requests that each one is computing
        self._doubted: set[RemoteAgent] = set()  # have not responded since another one was lost

    async def keep(self) -> None:
        """Follow the agents until this task is cancelled."""
        tasks: dict[RemoteAgent, asyncio.Task[None]] = {}
        try:
            while True:
                self._agents.changed.clear()
                for agent in [each for each in tasks if each.is_lost or each.is_leaving]:
                    self._leave(agent)
                    tasks.pop(agent).cancel()
                self._agents.dismiss(a for a in self._agents.leaving if not self._num_open[a])
                for agent in set(self._agents.agents.values()) - {*tasks, *self._agents.leaving}:
                    tasks[agent] = asyncio.create_task(self._follow(agent))
                await self._agents.changed.wait()
        finally:
            await cancel_all(*tasks.values())

    async def _call(self, name: str, request: Frames, *on_part: object) -> Frames:
        agent = self._ready[name]
        self._num_open[agent] += 1
        try:
            if agent in self._doubted:
                await self._confirm(agent)
            if agent.is_lost:
                raise CallLost(name, was_sent=False)
            return await agent.send([FORWARDED, *request], *on_part)
        finally:
            self._num_open[agent] -= 1
            if not self._num_open[agent]:
                del self._num_open[agent]
                if agent.is_leaving:
                    self._agents.changed.set()
            if agent.is_lost:  # The retry chooses a replica before `keep` runs again.
                self._leave(agent)

    async def _confirm(self, agent: RemoteAgent) -> None:
        """Keep requests from a replica that the same outage has cut off, as they get few tries."""
        try:
            await agent.call_link("echo")
        except CallLost:
            raise CallLost(agent.name, was_sent=False) from None
        self._doubted.discard(agent)

    async def _follow(self, agent: RemoteAgent) -> None:
        delay = DoublingDelay(CHECK_S, MAX_CHECK_S)
        version = ""
        while True:
            try:
                loaded = await self._update(agent, version or await self._version_of(agent))
                if loaded and not version and not agent.is_local:
                    await self._version_of(agent)  # It knows its context only with the model.
                version = loaded
                delay.reset()
            except (CoterieError, OSError) as error:
                if agent.is_lost:
                    return
                delay.double()
                text = (
                    f"{agent.name} could not load the weights ({quoted(error)}). The server tries "
                    f"again in {delay.seconds:.0f} s."
                )
                _LOGGER.warning("%s", text)
                self._agents.tell(agent, text)
                if not version:
                    self._on_change(agent.name, "refused", f"Cannot load the model: {error}")
            if version and not agent.is_lost and agent.name not in self._ready:
                self._ready[agent.name] = agent
                self._warn_if_shorter(agent.name)
                self.router.join(agent.name)
                self._on_change(agent.name, "ready", "")
            await asyncio.sleep(delay.seconds)

    async def _version_of(self, agent: RemoteAgent) -> str:
        model = (await agent.call("replica.describe")).values
        if model["version"] and not self.first_model.done():
            self.first_model.set_result(model)
            if warning := model.get("warning"):
                _LOGGER.warning("%s", printable(str(warning)))
        if context := model.get("context"):
            self.router.context_tokens[agent.name] = Context(*context).tokens
        return str(model["version"])

    def _warn_if_shorter(self, name: str) -> None:
        tokens = self.router.context_tokens.get(name, 0)
        if 0 < tokens < MIN_SIMILAR_CONTEXT * (self.router.shortest_context_tokens or 0):
            _LOGGER.warning(
                "%s has a context of only %s tokens, which the server now lists. Set --context to "
                "give all replicas the same one.",
                *(name, f"{tokens:,}"),
            )

    async def _update(self, agent: RemoteAgent, version: str) -> str:
        if agent.is_local or self._invitation is None:  # It watches the run folder itself.
            return version
        source = self._invitation.source
        step = self._invitation.step
        if source.newest_version(step) in ("", version):
            return version
        return await send_weights(source, step, agent)

    def _leave(self, agent: RemoteAgent) -> None:
        if self._ready.get(agent.name) is agent:
            del self._ready[agent.name]
            self.router.leave(agent.name)
            self._doubted = {each for each in self._ready.values() if not each.is_local}


async def send_weights(source: Source, step: str, agent: RemoteAgent) -> str:
    """Make a replica load the newest weights, and return their version."""
    if source.is_huggingface:
        version = source.newest_version()
        await agent.call("replica.load_pretrained", Message({"version": version}))
    else:
        version, files = await asyncio.to_thread(run_files, source, step)
        values = {"version": version, "learner": source.learner}
        await send_files(agent, "replica.load_run", source.name, files, **values)
    return version
