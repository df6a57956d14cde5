"""Starts and restarts local replicas or stages, and lets other machines join them."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from coterie.config.data_paths import with_data_below_root
from coterie.config.job import Job
from coterie.config.user_code import digests
from coterie.coordinator.files.backup import BackupProvider
from coterie.coordinator.files.models import ModelProvider
from coterie.coordinator.files.offer import RunOffer
from coterie.errors import CoterieError
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.limits.throttle import Throttle, core_quotas, make_throttles
from coterie.runs.log.process_logs import LOG_SUFFIX
from coterie.stages.admission import ReplicaAdmission
from coterie.stages.pool import AgentPool, OnChange, RemoteAgent
from coterie.stages.processes import (
    AGENT_COMMAND,
    AgentStart,
    ReplicaCommand,
    ReplicaProcesses,
    share_machine,
)
from coterie.transport.control.admission import Admission
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.messages import Welcome
from coterie.transport.control.port_forwarder import LOOPBACK
from coterie.transport.data.calls import CallServer
from coterie.transport.fetch.messages import WEIGHT_BLOCKS

# A local process that stays disconnected for this many checks is frozen, and gets restarted.
NUM_FROZEN_CHECKS = 20
CHECK_S = 1.0


@dataclass(frozen=True)
class PoolSettings:
    """The agents to start on this machine, and the terms on which other machines can join."""

    local_names: Sequence[str]
    memory_bytes: int | None = None  # for each local agent
    root: Path = Path()
    service: str = "agent"
    device: str = ""  # of the local agents
    command: Sequence[str] = tuple(AGENT_COMMAND)  # gets a name, and calls `run_local_agent`
    log_folder: Path | None = None  # for the output of local agents
    needs_all: bool = True  # whether the pool waits for all local agents, or only for the first
    speeds: Sequence[float] | None = None
    job: Job | None = None  # Joining machines check the code that it names.
    offer: Mapping[str, Any] = field(default_factory=dict)  # further values for all agents
    files: RunOffer = field(default_factory=lambda: RunOffer(""))  # that agents may obtain
    listen: str | None = None
    keys: CoordinatorKeys = field(default_factory=CoordinatorKeys.make)
    on_listen: Callable[[str, JoinKey], object] = lambda endpoint, key: None
    backup: BackupProvider | None = None

    def full_offer(self, address: str) -> dict[str, Any]:
        """Return what agents are told when they start or join."""
        job = self.job and with_data_below_root(self.job)
        run = job.model_dump(by_alias=True, mode="json") if job else {}
        fixed = {"kind": "serving", "service": self.service, "address": address}
        return {"run": run, **self.offer, **fixed}


@asynccontextmanager
async def open_pool(settings: PoolSettings, on_change: OnChange) -> AsyncIterator[AgentPool]:
    """Yield a pool once the local agents have connected, or raise JobError if one cannot start.

    `on_change` is told about agents that have "joined", have "left" or are "lost". After a crash,
    joined agents wait for a pool with the same keys and port.
    """
    quotas = zip(settings.local_names, core_quotas(settings.speeds or ()), strict=False)
    throttles = {name: each for name, each in make_throttles(dict(quotas)).items() if each}
    members = _Members(settings, throttles, on_change)
    async with AsyncExitStack() as last, AsyncExitStack() as stack:
        for throttle in throttles.values():
            last.callback(throttle.close)
        stack.push_async_exit(members.close)  # while the port can still forward its goodbye
        offer = {**settings.full_offer(members.server.address), "pool_id": members.pool_id}
        admission = _admit(settings, offer, members.pool, members.server.forwarded_address)
        last.push_async_callback(asyncio.to_thread, admission.close)
        key = settings.keys.join_key
        if settings.listen is not None:
            settings.on_listen(admission.endpoint, key)
        start = AgentStart(offer, key, settings.root, admission.local_fetch_endpoint)
        commands = _commands(settings, start, throttles)
        processes = ReplicaProcesses(commands, members.on_exit, members.is_open.is_set)
        running = await stack.enter_async_context(processes.running())
        await _wait_for_local(settings, members.pool, running)
        members.is_open.set()
        stack.callback(members.is_open.clear)
        yield members.pool


class _Members:
    """Keeps a pool up to date with the connections and processes of its agents."""

    def __init__(
        self, settings: PoolSettings, throttles: Mapping[str, Throttle], on_change: OnChange
    ) -> None:
        self._settings = settings
        self._throttles = throttles
        self._on_change = on_change
        admission = Admission(frozenset([settings.keys.join_key.agent_public]))
        self.pool, self.pool_id = AgentPool(settings.service, on_change), secrets.token_hex(8)
        self.server = CallServer(
            admission, self._on_ready, self._on_gone, settings.keys, self.pool.note_leaving
        )
        self.pool.send_goodbye = self.server.dismiss
        self.is_open = asyncio.Event()
        self._checks: dict[str, asyncio.TimerHandle] = {}  # of disconnected local agents

    def on_exit(self, name: str, reason: str) -> None:
        self.server.forget(name)
        self._stop_checking(name)
        self._on_change(name, "lost", reason)

    async def close(self, kind: object, error: BaseException | None, traceback: object) -> None:
        has_crashed = isinstance(error, Exception) and not isinstance(error, CoterieError)
        await self.pool.close()
        await self.server.close(ends_callees=not has_crashed)
        for name in list(self._checks):
            self._stop_checking(name)

    def _on_ready(self, name: str, about: Sequence[Any]) -> None:
        pool_id, _, process = b"".join(about).decode(errors="replace").partition(" ")
        if pool_id != self.pool_id:  # Its job, code and weights may be outdated.
            self.server.ask_to_rejoin(name)
            return
        self._stop_checking(name)
        child = _child(process.partition(" ")[0]) if name in self._settings.local_names else None
        pid = child.pid if child else 0
        if pid and name in self._throttles:
            self._throttles[name].apply(pid)
        send = partial(self.server.call, name)
        self.pool.add(RemoteAgent(name, send, bool(pid), pid=pid, process=process))
        self._on_change(name, "joined", "")

    def _on_gone(self, name: str) -> None:
        if (agent := self.pool.agents.get(name)) is None:
            return
        self.pool.remove(name)
        if agent.is_local:
            self._check_frozen(agent, NUM_FROZEN_CHECKS)
        elif self.is_open.is_set():
            self._on_change(name, "lost", "its connection has closed or is silent")

    def _check_frozen(self, agent: RemoteAgent, num_left: int) -> None:
        """Count checks instead of seconds, so that a pause of this process kills no agent."""
        if num_left:
            later = asyncio.get_running_loop().call_later
            self._checks[agent.name] = later(CHECK_S, self._check_frozen, agent, num_left - 1)
        elif child := _child(str(agent.pid)):
            with suppress(psutil.NoSuchProcess):
                child.kill()

    def _stop_checking(self, name: str) -> None:
        if check := self._checks.pop(name, None):
            check.cancel()


def _child(pid: str) -> psutil.Process | None:
    """Return the process with this ID, or None if this process did not start it."""
    # `Process.children` finds no process under qemu.
    with suppress(ValueError, OverflowError, psutil.Error):
        if (child := psutil.Process(int(pid))).ppid() == os.getpid():
            return child
    return None


def _commands(
    settings: PoolSettings, start: AgentStart, throttles: Mapping[str, Throttle]
) -> dict[str, ReplicaCommand]:
    environment = limit_environment(settings.memory_bytes)
    if throttles:  # Threads that wait for each other would use up the quota.
        environment["OMP_NUM_THREADS"] = "1"
    commands = {}
    for name in settings.local_names:
        duty = throttles[name].duty.fraction if name in throttles else 1.0
        commands[name] = ReplicaCommand(
            [*settings.command, name],
            replace(start, duty=duty, device=settings.device).for_child(),
            environment,
            settings.log_folder and settings.log_folder / f"{name}{LOG_SUFFIX}",
        )
    return share_machine(commands, settings.device)


def _admit(
    settings: PoolSettings, offer: dict[str, Any], pool: AgentPool, call_address: str
) -> ReplicaAdmission:
    """Open the pool's port. Without `listen`, only local agents use it, to fetch files."""
    files = settings.files
    welcome = Welcome(job=offer, code_digests=digests(files.code), source_files=files.shipped_code)

    def is_taken(name: str) -> bool:
        return name in settings.local_names or name in pool.agents

    listen = settings.listen or f"{LOOPBACK}:0"
    admission = ReplicaAdmission(listen, settings.keys, welcome, call_address, is_taken)
    pool.endpoint = admission.endpoint
    admission.broker.provide(WEIGHT_BLOCKS, pool.offered_block)
    ModelProvider(admission.broker, files.models)
    if settings.backup is not None:
        settings.backup.serve(admission.broker)
    return admission


async def _wait_for_local(
    settings: PoolSettings, pool: AgentPool, running: asyncio.Future[Any]
) -> None:
    names = set(settings.local_names)
    num_needed = len(names) if settings.needs_all else min(1, len(names))
    while len(names & pool.agents.keys()) < num_needed:
        pool.changed.clear()
        changed = asyncio.create_task(pool.changed.wait())
        try:
            await asyncio.wait([changed, running], return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
        if running.done():
            running.result()
