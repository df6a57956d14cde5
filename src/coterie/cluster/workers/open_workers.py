"""Connects the stages or replicas of a run host, so that they respond to calls."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from coterie.cluster.host.local_stages import AGENT_COMMAND, AgentStart, LocalStages
from coterie.cluster.host.ray_workers import RayWorkers
from coterie.cluster.host.run_host import RunHost
from coterie.cluster.host.supervisor import WorkerExit
from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.control.messages import Welcome
from coterie.cluster.transport.control.port_forwarder import LOOPBACK, cancel_all
from coterie.cluster.transport.data.calls import CallServer
from coterie.cluster.transport.fetch.messages import WEIGHT_BLOCKS
from coterie.cluster.workers.connected import OnChange, RemoteAgent, Workers
from coterie.cluster.workers.welcomer import Welcomer
from coterie.config.data_paths import with_data_below_root
from coterie.config.job import Job
from coterie.config.user_code import digests
from coterie.errors import EXIT_REFUSED, CoterieError, JobError
from coterie.machine.processes.child_process import MAX_RESTARTS, describe_exit
from coterie.runs.log import events

# A local process that stays disconnected for this many checks is frozen, and gets restarted.
NUM_FROZEN_CHECKS = 20
CHECK_S = 1.0
# On Windows, the event loop that can watch ZeroMQ's sockets cannot watch processes.
EXIT_POLL_S = 0.05


@dataclass(frozen=True)
class WorkerSettings:
    """The agents to start, and the terms on which other machines can join."""

    local_names: Sequence[str]
    memory_bytes: int | None = None  # for each local agent
    root: Path = Path()
    service: str = "agent"
    device: str = ""  # of the local agents
    command: Sequence[str] = tuple(AGENT_COMMAND)  # gets a name, and calls `run_local_agent`
    log_folder: Path | None = None  # for the output of local agents
    needs_all: bool = True  # whether to wait for all local agents, or only for the first
    speeds: Sequence[float] | None = None
    ray: RayWorkers | None = None  # places the agents in place of local processes
    job: Job | None = None  # Joining machines check the code that it names.
    offer: Mapping[str, Any] = field(default_factory=dict)  # further values for all agents
    files: RunOffer = field(default_factory=lambda: RunOffer(""))  # that agents may obtain
    listen: str | None = None  # Without it, only local agents use the port, to fetch files.
    keys: CoordinatorKeys = field(default_factory=CoordinatorKeys.make)
    on_listen: Callable[[str, JoinKey], object] = lambda endpoint, key: None

    def full_offer(self, address: str) -> dict[str, Any]:
        """Return what agents are told when they start or join."""
        run = {}
        if self.job is not None:
            run = with_data_below_root(self.job).model_dump(by_alias=True, mode="json")
        fixed = {"kind": "serving", "service": self.service, "address": address}
        return {"run": run, **self.offer, **fixed}


@asynccontextmanager
async def open_workers(settings: WorkerSettings, on_change: OnChange) -> AsyncIterator[Workers]:
    """Open the host of a server or a batch job, and yield its workers as `workers_on_host` does."""
    listen = settings.listen or f"{LOOPBACK}:0"
    host = RunHost.for_server(listen, settings.keys, settings.local_names)
    try:
        if settings.listen is not None:
            settings.on_listen(host.address.endpoint, settings.keys.join_key)
        async with workers_on_host(host, settings, on_change) as workers:
            yield workers
    finally:
        await asyncio.to_thread(host.close)  # It waits until the last messages have left.


@asynccontextmanager
async def workers_on_host(
    host: RunHost, settings: WorkerSettings, on_change: OnChange
) -> AsyncIterator[Workers]:
    """Yield the workers once the local ones have connected, or raise JobError if one cannot start.

    `on_change` is told about agents that have "joined", have "left" or are "lost". After a crash,
    joined agents wait for a host with the same keys and port.
    """
    members = _Members(host, settings, on_change)
    async with AsyncExitStack() as stack:
        stack.callback(host.end_workers)
        stack.push_async_exit(members.close)

        # 1. Offer the files, and tell joining machines what they are needed for.
        offer = {**settings.full_offer(members.server.address), "host_id": members.host_id}
        files = settings.files
        host.offer_files(files.models)
        host.broker.provide(WEIGHT_BLOCKS, members.workers.offered_block)
        host.control.port_forwarder.forward_to_server(members.server.forwarded_address)
        code_digests = digests(files.code)
        welcome = Welcome(job=offer, code_digests=code_digests, source_files=files.shipped_code)
        welcomer = Welcomer(host.control, welcome, members.workers.agents.__contains__)
        stack.callback(welcomer.close)

        # 2. Start the host's own agents, and keep them running.
        host.start_workers(settings.ray or _local_stages(host, settings, offer))
        supervising = asyncio.create_task(members.supervise())
        stack.push_async_callback(cancel_all, supervising)

        # 3. Hand over the workers. From now on, no exit of an agent is an error.
        await _wait_for_local(settings, members.workers, supervising)
        members.is_open = True
        yield members.workers


def _local_stages(host: RunHost, settings: WorkerSettings, offer: Mapping[str, Any]) -> LocalStages:
    key = host.address.own_key
    return LocalStages(
        names=settings.local_names,
        speeds=settings.speeds,
        log_folder=settings.log_folder,
        command=settings.command,
        settings=AgentStart(offer, key, settings.root, host.broker.address, device=settings.device),
        memory_bytes=settings.memory_bytes,
    )


class _Members:
    """Keeps the workers up to date with their connections and processes."""

    def __init__(self, host: RunHost, settings: WorkerSettings, on_change: OnChange) -> None:
        self._host = host
        self._settings = settings
        self._on_change = on_change
        self.host_id = secrets.token_hex(8)
        self.workers = Workers(settings.service, on_change)
        self.workers.endpoint = host.address.endpoint
        self.server = CallServer(
            host.admission, self._on_ready, self._on_gone, host.keys, self.workers.note_leaving
        )
        self.workers.send_goodbye = self.server.dismiss
        self.is_open = False
        self._checks: dict[str, asyncio.TimerHandle] = {}  # of disconnected local agents

    async def supervise(self) -> None:
        """Report the exits of the host's agents. Raise JobError if one cannot start."""
        while True:
            for ended in self._host.poll(time.monotonic()):
                if self._settings.ray is None:
                    self._on_local_exit(ended)
                else:  # It is lost only with its connection, which can outlive Ray on its node.
                    self._settings.ray.log(events.Placed(text=f"{ended.name} {ended.reason}"))
            await asyncio.sleep(EXIT_POLL_S)

    def _on_local_exit(self, ended: WorkerExit) -> None:
        assert ended.exit_code is not None
        how = describe_exit(ended.exit_code) if ended.has_started else ended.reason
        is_hopeless = ended.exit_code == EXIT_REFUSED or ended.num_starts > MAX_RESTARTS
        if is_hopeless and not self.is_open:
            raise JobError(
                f"{ended.name} {how} before it could open the model. See {ended.log} for the "
                "reason."
            )
        self.server.forget(ended.name)
        self._stop_checking(ended.name)
        when = f"in {ended.pause_s:g} s" if ended.pause_s else "now"
        self._on_change(ended.name, "lost", f"{how}; restarting it {when}")

    async def close(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Say goodbye to the agents, unless this process has crashed and may be restarted."""
        self.is_open = False
        has_crashed = isinstance(error, Exception) and not isinstance(error, CoterieError)
        await self.workers.close()
        await self.server.close(ends_callees=not has_crashed)
        for name in list(self._checks):
            self._stop_checking(name)

    def _on_ready(self, name: str, about: Sequence[Any]) -> None:
        host_id, _, process = b"".join(about).decode(errors="replace").partition(" ")
        if host_id != self.host_id:  # Its job, code and weights may be outdated.
            self.server.ask_to_rejoin(name)
            return
        self._stop_checking(name)
        pid = 0
        workers = self._host.workers
        # The host admits no other process under the name of a local one.
        if isinstance(workers, LocalStages) and name in workers.processes:
            pid = workers.processes[name].popen.pid
            workers.apply_throttle(name)
        send = partial(self.server.call, name)
        self.workers.add(RemoteAgent(name, send, bool(pid), pid=pid, process=process))
        self._on_change(name, "joined", "")

    def _on_gone(self, name: str) -> None:
        agent = self.workers.agents.get(name)
        if agent is None:
            return
        self.workers.remove(name)
        if agent.is_local:  # Its exit is reported with the reason.
            self._check_frozen(name, NUM_FROZEN_CHECKS)
        elif self.is_open:
            self._on_change(name, "lost", "its connection has closed or is silent")

    def _check_frozen(self, name: str, num_left: int) -> None:
        """Count checks instead of seconds, so that a pause of this process kills no agent."""
        if num_left:
            later = asyncio.get_running_loop().call_later
            self._checks[name] = later(CHECK_S, self._check_frozen, name, num_left - 1)
        else:
            self._host.kill(name)

    def _stop_checking(self, name: str) -> None:
        if check := self._checks.pop(name, None):
            check.cancel()


async def _wait_for_local(
    settings: WorkerSettings, workers: Workers, supervising: asyncio.Task[None]
) -> None:
    names = set(settings.local_names)
    num_needed = len(names) if settings.needs_all else min(1, len(names))
    while len(names & workers.agents.keys()) < num_needed:
        workers.changed.clear()
        changed = asyncio.create_task(workers.changed.wait())
        try:
            await asyncio.wait([changed, supervising], return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
        if supervising.done():
            supervising.result()
