"""Starts the local agents of a split model, and lets other machines join them."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from coterie.config.data_paths import with_data_below_root
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.user_code import check_shippable, digests, read_sources
from coterie.coordinator.files.backup import BackupProvider
from coterie.coordinator.files.models import ModelOffer, ModelProvider
from coterie.machine.memory_limit import limit_environment
from coterie.machine.throttle import Throttle, core_quotas, make_throttles
from coterie.runs.log.process_logs import LOG_SUFFIX
from coterie.stages.admission import ReplicaAdmission
from coterie.stages.pool import AgentPool, OnChange, RemoteAgent
from coterie.stages.processes import ReplicaCommand, ReplicaProcesses, parent_line, share_machine
from coterie.transport.control.admission import Admission
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.messages import Welcome
from coterie.transport.data.calls import CallServer

# With -P, files in the user's folder cannot shadow installed modules.
AGENT_COMMAND = (sys.executable, "-P", "-m", "coterie.launch.stage_agent")


@dataclass(frozen=True)
class PoolSettings:
    """The agents to start on this machine, and the terms on which other machines can join."""

    local_names: Sequence[str]
    memory_bytes: int | None = None  # for each local agent
    root: Path = Path()
    service: str = "agent"
    device: str = ""  # of the local agents
    command: Sequence[str] = ()  # starts another kind of local agent, followed by its name
    log_folder: Path | None = None  # for the output of local agents
    restarts: bool = True
    speeds: Sequence[float] | None = None
    job: Job | None = None  # Joining machines check the code that it names.
    offer: Mapping[str, Any] = field(default_factory=dict)  # further values for all agents
    listen: str | None = None
    ships_code: bool = False
    keys: CoordinatorKeys = field(default_factory=CoordinatorKeys.make)
    on_listen: Callable[[str, JoinKey], object] = lambda endpoint, key: None
    backup: BackupProvider | None = None

    def full_offer(self, address: str) -> dict[str, Any]:
        """Return what agents are told when they start or join."""
        job = self.job and with_data_below_root(self.job)
        run = job.model_dump(by_alias=True, mode="json") if job else {}
        fixed = {"kind": "serving", "holds_shard": True, "address": address}
        return {"run": run, **self.offer, **fixed}


@asynccontextmanager
async def open_pool(settings: PoolSettings, on_change: OnChange) -> AsyncIterator[AgentPool]:
    """Yield a pool once all local agents have connected, or raise JobError if one cannot start.

    `on_change` is told about agents that have "joined" or are "lost".
    """
    pool, local_names = AgentPool(settings.service, on_change), settings.local_names
    quotas = zip(local_names, core_quotas(settings.speeds or ()), strict=False)
    throttles = {name: each for name, each in make_throttles(dict(quotas)).items() if each}
    is_open = asyncio.Event()

    def on_ready(name: str, about: Sequence[Any]) -> None:
        pid = _child_pid(about) if name in local_names else 0
        if pid and name in throttles:
            throttles[name].apply(pid)
        pool.add(RemoteAgent(name, partial(server.call, name), bool(pid), pid=pid))
        on_change(name, "joined", "")

    def on_gone(name: str) -> None:
        pool.remove(name)
        if is_open.is_set() and name not in local_names:
            on_change(name, "lost", "its connection has closed")

    def on_exit(name: str, reason: str) -> None:
        server.forget(name)
        on_change(name, "lost", reason)

    admission = Admission(frozenset([settings.keys.join_key.agent_public]))
    server: CallServer = CallServer(admission, on_ready, on_gone)
    async with AsyncExitStack() as last, AsyncExitStack() as stack:
        for throttle in throttles.values():
            last.callback(throttle.close)
        stack.push_async_callback(server.close)  # while the port can still forward its goodbye
        if settings.listen is not None:
            last.push_async_callback(asyncio.to_thread, _admit(settings, server, pool).close)
        commands = _commands(settings, server.address, throttles)
        processes = ReplicaProcesses(commands, on_exit, is_open.is_set, settings.restarts)
        await _wait_for(local_names, pool, await stack.enter_async_context(processes.running()))
        is_open.set()
        stack.callback(is_open.clear)
        yield pool


def _child_pid(about: Sequence[Any]) -> int:
    """Return the process ID that an agent has stated, or 0 if this process did not start it."""
    children = {str(child.pid).encode(): child.pid for child in psutil.Process().children()}
    return children.get(b"".join(about), 0)


def _commands(
    settings: PoolSettings, address: str, throttles: Mapping[str, Throttle]
) -> dict[str, ReplicaCommand]:
    duties = {name: throttle.duty.fraction for name, throttle in throttles.items()}
    arguments = {
        name: [
            *AGENT_COMMAND,
            name,
            str(settings.root),
            str(duties.get(name, 1.0)),
            settings.device,
        ]
        for name in settings.local_names
    }
    if settings.command:
        arguments = {name: [*settings.command, name] for name in settings.local_names}
    offer = json.dumps(settings.full_offer(address)).encode()
    shared = share_machine(arguments, parent_line(address, settings.keys.join_key) + offer)
    extra = limit_environment(settings.memory_bytes)
    if throttles:  # Threads that wait for each other would use up the quota.
        extra["OMP_NUM_THREADS"] = "1"
    logs = {n: settings.log_folder / f"{n}{LOG_SUFFIX}" for n in shared if settings.log_folder}
    return {
        n: replace(each, environment={**each.environment, **extra}, log=logs.get(n))
        for n, each in shared.items()
    }


def _admit(settings: PoolSettings, server: CallServer, pool: AgentPool) -> ReplicaAdmission:
    assert settings.listen is not None
    code = read_sources(settings.job) if settings.job else {}
    welcome = Welcome(
        job=settings.full_offer(server.address),
        code_digests=digests(code),
        source_files=check_shippable(code) if settings.ships_code else {},
    )

    def is_taken(name: str) -> bool:
        return name in settings.local_names or name in pool.agents

    admission = ReplicaAdmission(settings.listen, settings.keys, welcome, server.address, is_taken)
    ModelProvider(admission.broker, _model_offer(settings))
    if settings.backup is not None:
        settings.backup.serve(admission.broker)
    settings.on_listen(admission.endpoint, settings.keys.join_key)
    return admission


def _model_offer(settings: PoolSettings) -> ModelOffer:
    """Agents get only their own layers of a language model, but a backup needs all of it."""
    job = settings.job
    if job is None or (isinstance(job.task, LanguageModelSpec) and settings.backup is None):
        return ModelOffer()
    return replace(ModelOffer.of(job), needed=())


async def _wait_for(names: Sequence[str], pool: AgentPool, running: asyncio.Future[Any]) -> None:
    while not pool.agents.keys() >= set(names):
        pool.changed.clear()
        changed = asyncio.create_task(pool.changed.wait())
        try:
            await asyncio.wait([changed, running], return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
        if running.done():
            running.result()
