"""Lends this machine's devices to the pools and the inviting runs of its paired owners."""

from __future__ import annotations

import math
import os
import secrets
import shutil
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from coterie.cluster.transport.control.admission import to_agent_name
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.pairing.assignments import (
    AgentExit,
    Assignment,
    DeviceState,
    WorkspaceAccess,
)
from coterie.cluster.transport.pairing.exchange import Grant, Request
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN
from coterie.cluster.workspaces.plan import workspaces_folder
from coterie.cluster.workspaces.session import Machine, WorkspaceSession
from coterie.launch.processes.gpu_agents import agent_names
from coterie.machine.compute.memory_limit import own_limit_bytes, parse_size, share_bytes
from coterie.machine.host import upgrade
from coterie.machine.host.lent_agents import OWN_MACHINE_VARIABLE, OWNER_DEADLINE_S
from coterie.machine.host.pause import describe_pause, lending_folder
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import dial
from coterie.machine.network.obstacles import discovery_obstacle, unreachable_advice
from coterie.machine.processes.child_process import RELAUNCH_KEY_VARIABLE, describe_exit
from coterie.pool.lending.lent_devices import (
    UNCHECKED,
    LentDevice,
    OwnerWatch,
    describe_unused_gpus,
    environment_for,
    have_been_tested,
    list_devices,
)
from coterie.pool.lending.lent_process import ForkServers, LentProcess
from coterie.pool.lending.visiting_process import VisitingProcess
from coterie.pool.lending.work_poller import Discovery, WorkPoller
from coterie.runs.log.event_text import printable

TICK_S = 0.25
LEAVING_TICK_S = 0.05
READ_S = 1.0  # between two readings of the pairings and of the free memory
REPLACED_AFTER_S = 30.0  # of silence from a run, while its owner responds elsewhere
OFFER_LIFETIME_S = 60.0  # A move is completed even if the pool dies in the middle of it.
POOL_GONE_S = 3.0
DIAL_S = 0.5
UNREACHED_S = 30.0  # of waiting for an owner, after which the likely cause is named
MIN_RETRY_S, MAX_RETRY_S = 10.0, 600.0
FORGET_S = 3600.0  # after which an earlier exit no longer delays the next try
RETIRING = "waiting for the jobs on its machine to end, in order to upgrade"
MAX_ERROR_LENGTH = 800
JOIN_ARGUMENTS = ("coterie.cli", "join")
Process = LentProcess | VisitingProcess


def retry_delay_s(previous_delay_s: float, worked_s: float) -> float:
    """Return how long to wait before joining the same run again.

    >>> [retry_delay_s(delay_s, worked_s=5) for delay_s in (0, 10.0, 400)], retry_delay_s(80, 900)
    ([10.0, 20.0, 600.0], 10.0)
    """
    if worked_s > MAX_RETRY_S:
        return MIN_RETRY_S
    return min(max(MIN_RETRY_S, 2 * previous_delay_s), MAX_RETRY_S)


def _has_files(folder: str) -> bool:
    with suppress(OSError), os.scandir(folder or ".") as entries:
        return any(entries)
    return True


@dataclass(eq=False)
class Work:
    """A `coterie join` process. It has one device in a pool, and all lent ones in other runs."""

    owner: StoredPairing
    endpoint: str  # of the pool or run that has offered it
    pool_id: str
    run_id: str
    devices: Sequence[LentDevice]
    title: str
    process: Process

    def obeys(self, poller: WorkPoller) -> bool:
        """Return whether `poller` contacts the pool that assigned this work, at any address."""
        is_same = poller.pool_id in ("", self.pool_id) or poller.endpoint == self.endpoint
        return bool(self.pool_id) and poller.owner.id == self.owner.id and is_same


class StayingMachine:
    """Starts and stops agents as pools and runs request, unless the machine's owner objects.

    With `own_folder`, it lends the machine of the pool that has this folder. It then follows the
    paths in assignments, and ends once that pool is gone and no agent is left.

    Once `is_replaced` reports a new installation, it takes no further work, and ends when idle.
    """

    def __init__(
        self,
        store: PairingStore,
        tell: Callable[[str], object],
        own_folder: Path | None = None,
        folder: Path | None = None,
        is_replaced: Callable[[], bool] = upgrade.is_replaced,
    ) -> None:
        self._store = store
        self._tell: Callable[[str], object] = lambda text: tell(printable(text))
        self._is_own = own_folder is not None
        self._folder = own_folder or folder or lending_folder()
        self._is_replaced = is_replaced
        self.is_retiring = False
        for folder in (lending_folder(), self._folder):
            with suppress(OSError):  # Runs outside a pool need neither.
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for left in self._folder.glob("workspaces/job-*.state"):  # by a predecessor that was killed
            shutil.rmtree(left, ignore_errors=True)
        self._identity = store.identity(to_agent_name(socket.gethostname()))
        self._devices = list_devices()
        self._unused_gpus = {each: describe_unused_gpus(lends_all=each) for each in (False, True)}
        self._watch = OwnerWatch(self._devices, self._own_pids)
        self._servers = ForkServers()
        self._discovery: Discovery | None = None
        self._wake = threading.Event()
        self._owners: list[StoredPairing] = []
        self._pollers: dict[tuple[str, str], WorkPoller] = {}  # by pairing ID and endpoint
        self._works: tuple[Work, ...] = ()  # Other threads read it, so it is only ever replaced.
        self._sessions: dict[WorkspaceSession, str] = {}  # with their run IDs
        self._exits: dict[tuple[str, LentDevice], AgentExit] = {}
        self._retries: dict[tuple[str, LentDevice], tuple[float, float]] = {}  # delay and time
        self._reported: set[tuple[str, str]] = set()
        self._reached_s: dict[str, float] = {}  # by pairing ID; infinite once silence is reported
        self._held: dict[LentDevice, str] = dict.fromkeys(self._devices, UNCHECKED)
        self._is_closing = False
        self._read_at_s = 0.0
        self._heard_s = time.monotonic()

    @property
    def is_working(self) -> bool:
        return bool(self._works) or any(each.is_sending for each in self._sessions)

    @property
    def is_preparing(self) -> bool:
        """Whether a device is still being measured, and so cannot take the work on offer."""
        return any(each.measuring for each in self._devices)

    @property
    def unneeded_s(self) -> float:
        """The time for which the machine has had neither work nor a response."""
        return time.monotonic() - self._heard_s

    def run(self, is_needed: Callable[[], bool] = lambda: True) -> None:
        """Lend the devices until all pairings have been revoked."""
        try:
            while self.tick() and is_needed():
                self._sleep()
        finally:
            self.close()

    def close(self) -> None:
        """Let the agents leave in order. An interruption kills them."""
        self._is_closing = True
        try:
            if self._works:
                self._tell("Waiting for the agents to save and leave. Ctrl-C kills them.")
            while self._processes() or any(each.is_sending for each in self._sessions):
                self.tick()
                self._sleep()
        finally:
            for process in self._processes():
                process.kill()
            for each in (*self._pollers.values(), self._discovery, self._servers):
                if each is not None:
                    each.close()

    def tick(self) -> bool:
        """Act once without waiting for anything, and return whether there is a reason to go on."""
        self._wake.clear()
        if (now_s := time.monotonic()) >= self._read_at_s:
            self._read_at_s = now_s + READ_S
            self._read_pairings()
            self.is_retiring = self._is_replaced()
            for key, (_, due_s) in [*self._retries.items()]:
                if now_s > due_s + FORGET_S:
                    del self._retries[key]
            for device in self._devices:
                if not self._work_on(device):
                    device.read_idle_memory()
        pollers = [*self._pollers.values()]
        self._watch.update(self._owners, bool(self._works) or any(a.responds for a in pollers))
        self._update_holds()
        self._update_pollers()
        for owner in () if self._is_own else self._owners:
            self._report_silence(owner, now_s)
        for work in self._works:
            self._supervise(work)
        self._prepare_devices()
        self._accept_offers()
        if self._works or not self._pollers or any(map(self._is_heard, self._pollers.values())):
            self._heard_s = now_s
        if self.is_retiring and not self.is_working:
            return False
        return bool(self._owners) and not (self._is_own and now_s > self._heard_s + POOL_GONE_S)

    def _is_heard(self, poller: WorkPoller) -> bool:
        # A pool of another version replaces the process that lends its own machine.
        return not poller.refusal or (poller.refusal.reason == "version" and not self._is_own)

    def describe(self, poller: WorkPoller) -> Request:
        """Return this machine's request to a pool or run. The poller's thread calls this."""
        owner = poller.owner
        size = owner.option("memory")
        limit = parse_size(size) if size else own_limit_bytes()
        has_files = self._is_own or bool(owner.option("root")) or _has_files(owner.folder)
        states: list[DeviceState] = []
        for name, device in self._lent_to(owner).items():
            work = self._work_on(device)
            is_elsewhere = work is not None and not work.obeys(poller)
            elsewhere = "working for a run outside this pool" if is_elsewhere else ""
            held = self._held[device] or (RETIRING if self.is_retiring and not work else "")
            visiting = work.process if work and not is_elsewhere else None
            state = DeviceState(
                name=name,
                kind=device.kind,
                label=device.label,
                memory_bytes=share_bytes(limit, device.idle_bytes, 1),
                flops=device.flops or 0.0,
                held=elsewhere if work and held in ("", UNCHECKED) else held,
                is_broken=bool(device.problem),
                unused_gpus="" if states else self._unused_gpus_for(owner),
                accepts_code="--accept-code" in owner.arguments,
                has_files=has_files,
                run_id="" if work is None or is_elsewhere else work.run_id,
                awaited=visiting.awaited() if isinstance(visiting, VisitingProcess) else "",
                last_exit=self._exits.get((owner.id, device)),
            )
            states.append(state)
        machine = self._identity.model_copy(update={"name": states[0].name})
        return Request(machine=machine, devices=states)

    def _sleep(self) -> None:
        is_leaving = any(each.is_leaving for each in self._processes())
        self._wake.wait(LEAVING_TICK_S if is_leaving else TICK_S)

    def _processes(self) -> list[Process]:
        measuring = [each.measuring for each in self._devices if each.measuring]
        return [*measuring, *(work.process for work in self._works)]

    def _work_on(self, device: LentDevice) -> Work | None:
        return next((work for work in self._works if device in work.devices), None)

    def _own_pids(self, device: LentDevice) -> list[int]:
        process = work.process if (work := self._work_on(device)) else device.measuring
        return process.pids() if process else []

    def _lent_to(self, owner: StoredPairing) -> dict[str, LentDevice]:
        devices = self._devices if "--all-gpus" in owner.arguments else self._devices[:1]
        names = agent_names(owner.option("name") or self._identity.name, len(devices))
        return dict(zip(names, devices, strict=True))

    def _unused_gpus_for(self, owner: StoredPairing) -> str:
        return self._unused_gpus["--all-gpus" in owner.arguments]

    def _num_threads(self, owner: StoredPairing) -> int:
        num_usable = sum(not each.unusable for each in self._lent_to(owner).values())
        share = max(1, int(granted_cores()) // num_usable)
        return int(owner.option("threads") or share)

    def _ask_now(self) -> None:
        for poller in self._pollers.values():
            poller.ask_now()

    def _read_pairings(self) -> None:
        if (owners := self._store.pairings("owner")) != self._owners:
            self._owners = owners
            for reason in sorted({*map(self._unused_gpus_for, owners)} - {""}):
                self._tell(reason)
            if not self._is_own:
                self._retries.clear()  # New options may solve the problem.
        if self._discovery is None and not all(owner.endpoint for owner in owners):
            self._discovery = Discovery()

    def _update_holds(self) -> None:
        paused = "shutting down" if self._is_closing else describe_pause()
        held = {device: paused or self._watch.reason(device) for device in self._devices}
        for device, reason in held.items():
            earlier = self._held[device]
            is_news = reason not in (earlier, UNCHECKED) and (reason or earlier != UNCHECKED)
            if is_news and not self._is_closing:
                name = f"GPU {device.gpu}" if device.gpu else "This machine"
                name = device.label if device.unusable else name
                self._tell(f"{name} is not lent: {reason}." if reason else f"{name} is lent again.")
        if held != self._held:
            self._held = held
            self._ask_now()

    def _update_pollers(self) -> None:
        discovered = self._discovery.endpoints if self._discovery else []
        wanted: dict[tuple[str, str], StoredPairing] = {}
        for owner in self._owners:
            known = [each for each in self._pollers.values() if each.owner == owner]
            endpoints = [owner.endpoint] if owner.endpoint else [*discovered]
            if not owner.endpoint:  # Multicast is less reliable than an address that has worked.
                endpoints += [each.endpoint for each in known if each.responds]
                endpoints += [work.endpoint for work in self._works if work.owner == owner]
            else:
                endpoints += [
                    each.beside(port)
                    for each in known
                    if each.grant and each.responds
                    for port in each.grant.inviting_ports
                ]
                first = self._pollers.get((owner.id, owner.endpoint))
                if first and first.grant and first.grant.direct_endpoint:
                    endpoints.append(first.grant.direct_endpoint)
            wanted |= {(owner.id, endpoint): owner for endpoint in endpoints}
        for key, poller in [*self._pollers.items()]:
            if wanted.get(key) != poller.owner:
                self._pollers.pop(key).close()
            else:
                self._report_refusal(poller)
        for key in wanted.keys() - self._pollers.keys():
            self._pollers[key] = WorkPoller(wanted[key], key[1])
            self._pollers[key].start(self.describe, self._wake.set)

    def _report_refusal(self, poller: WorkPoller) -> None:
        refusal = poller.refusal
        key = (poller.owner.id, poller.endpoint)
        if refusal and refusal.reason in ("unknown", "wrong", "version"):
            if key not in self._reported:
                self._tell(
                    str(refusal)
                    if refusal.reason == "version"
                    else f"The run at {poller.endpoint} does not belong to "
                    f"{poller.owner.peer.name}, or the pairing has been revoked there."
                )
            self._reported.add(key)

    def _report_silence(self, owner: StoredPairing, now_s: float) -> None:
        """Name the likely cause once, if neither a pool nor a run of an owner can be reached."""
        pollers = (each for each in self._pollers.values() if each.owner.id == owner.id)
        if any(each.is_reached for each in pollers):
            self._reached_s[owner.id] = now_s
        elif now_s > self._reached_s.setdefault(owner.id, now_s) + UNREACHED_S:
            self._reached_s[owner.id] = math.inf
            cause = unreachable_advice(owner.endpoint) if owner.endpoint else discovery_obstacle()
            self._tell(
                f"No pool or run of {owner.peer.name} responds, so this machine keeps waiting. If "
                f"one is running, the connection fails. {cause}"
            )

    def _supervise(self, work: Work) -> None:
        process = work.process
        if self._is_closing and not describe_pause():
            process.stop()
        elif any(self._held[device] not in ("", UNCHECKED) for device in work.devices):
            process.stop(OWNER_DEADLINE_S)
        elif not process.is_leaving and (reason := self._reason_to_leave(work)):
            self._tell(f"Leaving {work.title}, because {reason}.")
            process.stop()
        if (exit_code := process.poll()) is None:
            return
        if exit_code and not process.is_leaving and not have_been_tested(work.devices, process):
            return
        if any(device.problem for device in work.devices):  # The job is not to blame.
            self._update_holds()
        elif not (process.is_leaving or describe_pause()):
            worked_s = time.monotonic() - process.began_s
            error = process.last_words() if exit_code else ""
            self._record_exit(work.owner, work.run_id, work.devices, exit_code, error, worked_s)
        elif work.pool_id and not any(self._held[device] for device in work.devices):
            for device in work.devices:  # The job has dismissed it, and its offer is outdated.
                self._retries.setdefault((work.run_id, device), (0.0, time.monotonic() + READ_S))
        self._works = tuple(each for each in self._works if each is not work)
        self._ask_now()

    def _reason_to_leave(self, work: Work) -> str:
        owner = work.owner
        # The pairing of a pool's own machine changes with the pool's address.
        if not any(each.id == owner.id if self._is_own else each == owner for each in self._owners):
            return "the pairing has been changed or revoked"
        pollers = [each for each in self._pollers.values() if each.owner.id == owner.id]
        source = self._pollers.get((owner.id, work.endpoint))
        if source and source.refusal and source.refusal.reason == "unknown" and not self._is_own:
            return f"{owner.peer.name} has revoked the pairing"
        newest_s = max((each.granted_s for each in pollers), default=0.0)
        if work.pool_id:
            pools = [each for each in pollers if each.pool_id and work.obeys(each)]
            grant = max(pools, key=lambda each: each.granted_s).grant if pools else None
            if grant is None or grant.assignments is None:
                return ""
            if source and source.avoids_tunnel and source.granted_s < newest_s - REPLACED_AFTER_S:
                return "only the tunnel still reaches the pool"
            lent = self._lent_to(owner)
            wanted = [(lent.get(each.device), each.run_id) for each in grant.assignments]
            is_kept = (work.devices[0], work.run_id) in wanted
            return "" if is_kept else "the pool has taken the device from it"
        heard_s = [a.granted_s for a in pollers if a.grant and a.grant.run_id == work.run_id]
        replaced_s = max([work.process.began_s, *heard_s]) + REPLACED_AFTER_S
        is_replaced = any(each.granted_s > replaced_s for each in pollers)
        return f"{owner.peer.name} has started other work instead" if is_replaced else ""

    def _record_exit(
        self,
        owner: StoredPairing,
        run_id: str,
        devices: Sequence[LentDevice],
        exit_code: int,
        error: str,
        worked_s: float,
    ) -> None:
        if exit_code < 0:  # The last line of a process that was killed is not its error.
            error = f"The agent was {describe_exit(exit_code)}."
        delay_s = retry_delay_s(self._retries.get((run_id, devices[0]), (0.0, 0.0))[0], worked_s)
        report = AgentExit(
            id=secrets.token_hex(8),
            run_id=run_id,
            exit_code=exit_code,
            error=printable(error)[:MAX_ERROR_LENGTH],
        )
        for device in devices:
            self._retries[run_id, device] = (delay_s, time.monotonic() + delay_s)
            self._exits[owner.id, device] = report
        if exit_code == EXIT_CANNOT_RUN:
            self._tell(f"This machine cannot run the job. {report.error}")
        elif exit_code:
            problem = report.error or f"The agent has ended with exit code {exit_code}."
            problem = problem.removesuffix(".")
            self._tell(f"{problem}. If the run continues, it is tried again in {delay_s:.0f} s.")
        else:
            self._tell("Waiting for the next run.")

    def _prepare_devices(self) -> None:
        """Import libraries and measure speeds for pools, and free that memory during a pause."""
        for device in self._devices:
            if device.measuring and self._held[device]:
                device.measuring.stop(0.0)
            device.collect_speed()
        if not self._processes() and all(
            each not in ("", UNCHECKED) for each in self._held.values()
        ):
            self._servers.close()
        for poller in self._pollers.values():
            for device in self._lent_to(poller.owner).values() if poller.pool_id else ():
                if poller.responds and self._is_free(device):
                    self._servers.get()
                    if device.flops is None:
                        device.measure(self._folder, self._servers, self._num_threads(poller.owner))

    def _is_free(self, device: LentDevice) -> bool:
        return not (
            self.is_retiring or self._held[device] or device.measuring or self._work_on(device)
        )

    def _may_join(self, device: LentDevice, run_id: str, poller: WorkPoller) -> bool:
        now_s = time.monotonic()
        if (retry := self._retries.get((run_id, device))) is not None:
            is_due = poller.responds and poller.granted_s >= retry[1]
        else:
            is_due = now_s < poller.granted_s + OFFER_LIFETIME_S
        return is_due and self._is_free(device)

    def _accept_offers(self) -> None:
        # A pool that has moved counts only at its newest address.
        by_age = sorted(self._pollers.values(), key=lambda each: each.granted_s)
        pools = {(each.owner.id, each.pool_id): each for each in by_age if each.pool_id}
        is_idle = not self._is_own
        for poller in pools.values():
            lent = self._lent_to(poller.owner)
            for assignment in (poller.grant and poller.grant.assignments) or ():
                is_idle = is_idle and not poller.responds
                if (device := lent.get(assignment.device)) and not self._held[device]:
                    self._servers.get(assignment.is_language_model)  # while an agent still leaves
                    if self._may_join(device, assignment.run_id, poller):
                        self._join_job(poller, assignment, device)
        for poller in by_age if is_idle else ():
            if (grant := poller.grant) and poller.responds and not (grant.is_pool or self._works):
                self._join_run(poller, grant)

    def _join_run(self, poller: WorkPoller, grant: Grant) -> None:
        owner = poller.owner
        lent = self._lent_to(owner).values()
        devices = [each for each in lent if self._may_join(each, grant.run_id, poller)]
        if devices and not any(each.measuring for each in lent):
            title = f"the run of {owner.peer.name} at {poller.endpoint}"
            arguments = [*JOIN_ARGUMENTS, poller.endpoint, *owner.arguments]
            variables = {**environment_for(devices), RELAUNCH_KEY_VARIABLE: grant.key}
            start = partial(LentProcess, arguments, variables, owner.folder or ".", title)
            self._start(poller, grant.run_id, devices, title, start)

    def _join_job(self, poller: WorkPoller, assignment: Assignment, device: LentDevice) -> None:
        owner = poller.owner
        devices = [device]
        if assignment.num_devices > 1:
            offered = (poller.grant and poller.grant.assignments) or ()
            names = [each.device for each in offered if each.run_id == assignment.run_id]
            devices = [
                d for n, d in self._lent_to(owner).items() if n in names and self._is_free(d)
            ]
            if len(devices) < assignment.num_devices:
                return
        poller = self._best_route(poller, assignment.port)
        name = assignment.agent or assignment.device
        arguments = [*JOIN_ARGUMENTS, poller.beside(assignment.port)]
        arguments += [each for each in owner.arguments if each != "--all-gpus"]
        arguments += [f"--name={name}", f"--threads={self._num_threads(owner)}"]
        folder = owner.folder
        if self._is_own:
            folder = assignment.folder or folder
            arguments += [f"--root={assignment.root or folder}", "--allow=*"]
        variables = {**environment_for(devices), RELAUNCH_KEY_VARIABLE: assignment.key}
        variables |= {OWN_MACHINE_VARIABLE: assignment.run_folder} if self._is_own else {}
        title = f"the job {assignment.job} as {name}"
        log = self._folder / f"agent-{self._devices.index(device)}.log"
        server = self._servers.get(assignment.is_language_model)
        launch = partial(
            LentProcess, variables=variables, folder=folder, title=title, log=log, server=server
        )

        def start() -> Process:
            session = self._open_session(poller, assignment.run_id, assignment.workspace, name)
            num_threads = self._num_threads(owner)
            return VisitingProcess(session, arguments, num_threads, launch, assignment.is_script)

        self._start(poller, assignment.run_id, devices, title, start)

    def _best_route(self, poller: WorkPoller, port: int) -> WorkPoller:
        """Avoid a tunnel if a run's port is open, because only then can its agents connect."""
        owner = poller.owner
        direct = poller.grant and self._pollers.get((owner.id, poller.grant.direct_endpoint))
        if not direct:
            return poller
        if direct.responds and dial({"run": direct.beside(port)}, DIAL_S)["run"]:
            return direct
        return self._pollers[owner.id, owner.endpoint]

    def _open_session(
        self, poller: WorkPoller, run_id: str, access: WorkspaceAccess, name: str
    ) -> WorkspaceSession:
        """Return this machine's session for a job's workspace, and start one if there is none."""
        self._sessions = {each: run for each, run in self._sessions.items() if not each.is_over}
        for session, run in self._sessions.items():
            if run == run_id and not session.is_leaving:
                return session
        owner = poller.owner
        machine = Machine(
            workspaces_folder(self._folder),
            Path(owner.folder),
            Path(owner.folder, owner.option("root") or ""),
            "--accept-code" in owner.arguments,
            access.own_token if self._is_own else "",
        )
        endpoint = poller.beside(access.port)
        session = WorkspaceSession(FetchClient(endpoint, JoinKey.parse(access.key), name), machine)
        self._sessions[session] = run_id
        threading.Thread(target=session.run, args=(self._wake.set,), daemon=True).start()
        return session

    def _start(
        self,
        poller: WorkPoller,
        run_id: str,
        devices: Sequence[LentDevice],
        title: str,
        start: Callable[[], Process],
    ) -> None:
        self._tell(f"Joining {title}.")
        try:
            work = Work(
                poller.owner, poller.endpoint, poller.pool_id, run_id, devices, title, start()
            )
            self._works = (*self._works, work)
        except (OSError, ValueError) as error:
            self._record_exit(
                poller.owner, run_id, devices, 1, f"Cannot start an agent: {error}", 0
            )
        self._ask_now()
