"""The agent of real ranks, which starts and watches their processes as the coordinator orders."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.channel import ControlClient, identity_environment
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.rank_messages import (
    RankExit,
    RankOrder,
    RankPlace,
    RankSlot,
    RankStatus,
    Relaunch,
    TrainedSoFar,
)
from coterie.cluster.transport.data.address_store import AddressStoreServer
from coterie.config.job import Job
from coterie.config.user_code import shipped_code_advice
from coterie.errors import EXIT_FAILED, JoinError, quoted
from coterie.machine.compute.device_speed import measure_flops
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.compute.torch_device import empty_cache, used_bytes
from coterie.machine.network.addresses import (
    address_towards,
    dial,
    format_host_port,
    host_of,
    is_wildcard,
    peer_endpoint,
    resolve,
)
from coterie.runs.folder.written_files import WrittenFiles
from coterie.runs.log.event_text import printable
from coterie.scripts.files.folder_scan import FolderScan
from coterie.scripts.files.write_watcher import record_after_kill, unwatched
from coterie.scripts.ranks.backend.choice import COTERIE, choose_backend, describe_backend
from coterie.scripts.ranks.contract import RankNetwork, RankSetup, RunAccess, SnapshotSettings
from coterie.scripts.ranks.files.read_filter import INTERRUPTED, ReadFilter
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, settle_kept_files
from coterie.scripts.ranks.rank_process import RankProcess, torchrun_environment
from coterie.scripts.ranks.snapshot_files import SnapshotSender, write_snapshot

POLL_S = 0.2
REPEAT_S = 2.0  # between equal statuses
WARM_UP_S = 0.1
TRIAL_S = 0.8
NUM_TRIALS = 3
GPU_CONTEXT_BYTES = 500_000_000  # of each process, which the allocator does not count
RUN_HAS_MOVED = "the first machine has a new address, and Gloo and NCCL cannot reconnect"


@dataclass(frozen=True)
class RankHosting:
    """An agent's job and machine."""

    job: Job
    hello: messages.Hello
    rest_ratio: float = 0.0  # see RankSetup
    staging_folder: Path | None = None  # of a local agent
    access: RunAccess | None = None  # of a remote agent
    files: WrittenFiles | None = None
    file_requests: str = ""  # see RankSetup
    read_filter: ReadFilter | None = None

    @property
    def device(self) -> str:
        return self.hello.device.partition(" ")[0]

    @property
    def kept_folder(self) -> Path:
        """The folder for the earlier versions of the files that a restarted script replaces."""
        if self.staging_folder is not None:
            return self.staging_folder.with_name(KEPT_FOLDER)
        return Path.cwd() / f".coterie-{KEPT_FOLDER}" / self.job.name

    def first_status(self, store_endpoint: str) -> RankStatus:
        """Describe the agent, and measure its speed unless the job states it."""
        agents = self.job.agents
        name = self.hello.name
        if agents.speeds and name in (names := agents.names or ()):
            speed = agents.speeds[names.index(name)]
        else:
            are_equal = self.device == "cpu" and self.staging_folder and not agents.remote
            speed = measure_flops(self.device, WARM_UP_S)
            if not are_equal:  # The best trial is the least disturbed by other starting processes.
                speed = max(measure_flops(self.device, TRIAL_S) for _ in range(NUM_TRIALS))
            speed /= 1 + self.rest_ratio
            release_freed_memory()
            empty_cache()
        return RankStatus(
            speed=speed,
            store_endpoint=store_endpoint,
            gpus=visible_gpus() if self.device == "cuda" else (),
            rank_bytes=used_bytes("cpu") if self.device == "cpu" else GPU_CONTEXT_BYTES,
        )

    def setup(self, order: RankOrder, slot: RankSlot, folder: Path) -> RankSetup:
        """Describe one rank of an order, whose temporary files are in `folder`."""
        job = self.job
        network = RankNetwork(
            *(slot.rank, job.num_ranks, order.store_endpoint, order.attempt),
            address=host_of(self.hello.endpoint),
            coordinator_host=host_of(self.access.endpoint) if self.access else "",
            is_one_machine=order.is_one_machine,
            encrypts=job.encrypt,
            device_types=order.device_types,
            shares_gpus=order.shares_gpus,
        )
        snapshots = SnapshotSettings(
            folder,
            every_s=None if job.checkpoint_every_s == "auto" else job.checkpoint_every_s,
            until={key: job.until[key] for key in ("steps", "epochs") if key in job.until},
            may_skip=order.may_skip,
            is_restoring=bool(order.restore_files),
            num_steps=order.restore_step,
            restore_folder=folder / "restore" if order.restore_files and not slot.rank else None,
            earlier_files=self.files.paths() if self.files else (),
            restore_from=order.restore_from,
            kept_folder=self.kept_folder / order.restart_name if order.restart_name else None,
            earlier_since_s=order.earlier_since_s,
            outdated_files=order.outdated_files,
            is_queued=job.is_queued_script,
            joined_machine=f"{self.hello.name} {self.hello.machine_id}" if self.access else "",
            shares_data=job.share_data is not False,
            strategy=job.strategy,
            seed=job.seed,
        )
        # Ranks that share a throttled agent also share its fraction of the time.
        rest_ratio = self.rest_ratio and (1 + self.rest_ratio) * len(order.slots) - 1
        fields = job.model_dump(by_alias=True, mode="json")
        reports = folder / f"{slot.rank}.jsonl"
        return RankSetup(
            *(fields, network, snapshots, reports, os.getpid(), self.device, rest_ratio),
            access=self.access,
            records_folder=self.files.folder if self.files else None,
            exchanges_files=order.exchanges_files,
            file_requests=self.file_requests,
            read_filter=self.read_filter.address if self.read_filter else None,
        )


class RankAgent:
    """Runs the ranks of one attempt at a time."""

    def __init__(self, hosting: RankHosting, client: ControlClient) -> None:
        self._hosting = hosting
        self._client = client
        self._store = AddressStoreServer(host_of(hosting.hello.endpoint))
        self._status = hosting.first_status(self._store.endpoint)
        self._order = RankOrder(attempt=0)
        self._ranks: list[RankProcess] = []
        self._pinned: set[str] = set()  # see _pinned_addresses
        self._folder: Path | None = None
        self._scan: FolderScan | None = None  # of the project folder since the ranks' start
        self._incoming: dict[int, FileAssembler] = {}  # the snapshot of the next attempt
        self._snapshots = SnapshotSender(client.send_and_wait, hosting.staging_folder)
        self._relaunch: Relaunch | None = None
        self._num_connections = 1

    def run(self) -> messages.Stop:
        """Follow orders until the coordinator ends the run, and return its message."""
        sent = None
        due_s = 0.0
        try:
            while True:
                self._follow_address()
                self._poll_ranks()
                if self._status != sent or time.monotonic() >= due_s:
                    sent, due_s = self._status, time.monotonic() + REPEAT_S
                    self._client.send(self._relaunch or sent)
                match message := self._client.inbox.get(POLL_S):
                    case messages.Stop():
                        return message
                    case messages.WhoAreYou():
                        self._client.send(self._hosting.hello)
                    case messages.StateChunk(ticket=attempt):
                        self._incoming.setdefault(attempt, FileAssembler()).add(message)
                    case messages.ProbeHosts(endpoints=endpoints):
                        self._client.send(self._dial(endpoints))
                    case messages.SetAside():
                        print(printable(message.describe()), flush=True)
                    case RankOrder():
                        self._follow(message)
        finally:
            self._snapshots.close()
            self._end_ranks()
            self._settle_files()

    def _follow_address(self) -> None:
        """Let later ranks use the current addresses of this machine and of the coordinator."""
        client = self._client
        hosting = self._hosting
        if hosting.access is None or self._num_connections == client.num_connections:
            return
        with suppress(JoinError):  # Without a route, the next call tries again.
            address = address_towards(client.endpoint)
            hello = hosting.hello.model_copy(update={"endpoint": format_host_port(address, 0)})
            access = replace(hosting.access, endpoint=client.endpoint)
            self._hosting = replace(hosting, hello=hello, access=access)
            self._num_connections = client.num_connections
            if address != host_of(hosting.hello.endpoint):
                self._store = AddressStoreServer(address)
                self._update(store_endpoint=self._store.endpoint)
            elif self._pinned and self._pinned.isdisjoint(_addresses_of(host_of(client.endpoint))):
                self._fail_ranks(RUN_HAS_MOVED)

    def _dial(self, endpoints: Mapping[str, str]) -> messages.HostReachability:
        host = host_of(self._hosting.access.endpoint) if self._hosting.access else ""
        targets = {name: peer_endpoint(each, host) for name, each in endpoints.items()}
        return messages.HostReachability(hosts=dial(targets))

    def _follow(self, order: RankOrder) -> None:
        earlier, self._order = self._order, order
        if order.attempt != earlier.attempt:
            self._end_ranks()
            self._settle_files(order.restart_name)
            if not order.attempt:  # The next attempt may lack a machine that has this one's key.
                self._store.renew()
                self._update(store_endpoint=self._store.endpoint)
            self._update(attempt=order.attempt, exits={}, places={}, progress=None, stop_reason="")
            try:
                self._start_ranks(order)
            except OSError as error:
                self._fail_ranks(quoted(error))
        for process in self._ranks if order.should_terminate else ():
            process.request(b"terminate")
        for process in (each for each in self._ranks if each.rank == 0):
            if order.should_stop:
                process.request(b"stop")
            elif order.num_save_requests > earlier.num_save_requests:
                process.request(b"save")

    def _start_ranks(self, order: RankOrder) -> None:
        if not order.slots:
            return
        if (staging := self._hosting.staging_folder) is not None:
            staging.mkdir(exist_ok=True)
        self._folder = Path(tempfile.mkdtemp(prefix="coterie-ranks-", dir=staging))
        received = self._incoming.get(order.attempt, FileAssembler()).files
        self._incoming = {}
        files = self._hosting.files
        # A workspace sends such files itself, and stops an agent that lists an incomplete folder.
        if files and not files.is_workspace and (order.exchanges_files or files.is_joined):
            with unwatched():
                self._scan = FolderScan(files)
        num_threads = max(1, torch.get_num_threads() // len(order.slots))
        for slot in order.slots:
            setup = self._hosting.setup(order, slot, self._folder)
            if setup.snapshots.restore_folder is not None:
                if received.keys() != set(order.restore_files):
                    raise ConnectionError("a part of the checkpoint was lost on the network")
                write_snapshot(setup.snapshots.restore_folder, received)
            variables = torchrun_environment(setup, slot, order.num_nodes)
            variables |= {"OMP_NUM_THREADS": str(num_threads), **identity_environment()}
            self._ranks.append(RankProcess(setup, variables, self._client.send))
            self._pinned = _pinned_addresses(setup.network)
            self._update(backend=describe_backend(setup.network))

    def _fail_ranks(self, error: str) -> None:
        self._end_ranks()
        end = RankExit(code=EXIT_FAILED, error=error, fault="machine")
        self._update(exits={slot.rank: end for slot in self._order.slots} | self._status.exits)

    def _end_ranks(self) -> None:
        self._pinned = set()
        has_failed = any(each.exit is None or each.exit.code for each in self._ranks)
        for process in self._ranks:  # All are killed first, so that none reports another's loss.
            process.kill()
        while self._ranks:
            self._ranks.pop().close()
        scan, self._scan = self._scan, None
        if has_failed and scan is not None and self._hosting.files is not None:
            record_after_kill(self._hosting.files, scan)
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _settle_files(self, running: str = "") -> None:
        with suppress(OSError):
            for text in settle_kept_files(self._hosting.kept_folder, Path.cwd(), running):
                is_remote = self._hosting.access is not None
                where = f"{self._hosting.hello.name}: " * is_remote
                self._client.send(messages.DataWarning(text=f"{where}{text}"))
            if (files := self._hosting.files) is not None:
                files.reclaim()
                if running:
                    files.remember()

    def _poll_ranks(self) -> None:
        if (read_filter := self._hosting.read_filter) and read_filter.interrupted.is_set():
            read_filter.interrupted.clear()
            if self._ranks:
                self._fail_ranks(INTERRUPTED)
        for process in self._ranks:
            for kind, fields in process.poll():
                self._handle_report(process.rank, kind, fields)
        self._update(is_settling=any(each.is_failing for each in self._ranks))
        if self._snapshots.is_busy:  # The coordinator acts on exits, and needs the snapshot then.
            self._update(is_settling=True)
        elif exits := {each.rank: each.exit for each in self._ranks if each.exit}:
            if len(exits) == len(self._ranks) > len(self._status.exits):
                self._settle_files()  # The run may end as soon as it learns of the last exit.
            self._update(exits=self._status.exits | exits)

    def _handle_report(self, rank: int, kind: str, fields: dict[str, Any]) -> None:
        match kind:
            case "progress" if rank == 0 and fields["num_steps"]:
                self._update(progress=TrainedSoFar(**fields))
            case "scores" if rank == 0:
                self._client.send(messages.Scores(round=0, seconds=0.0, **fields))
            case "place":
                places = {r: each for r, each in self._status.places.items() if r != rank}
                own = {rank: RankPlace(**fields["place"])} if fields["place"] else {}
                self._update(places=places | own)
            case "snapshot":
                self._snapshots.add(self._order.attempt, **fields)
            case "stop":
                self._update(stop_reason=fields["reason"])
            case "warning":
                self._client.send(messages.DataWarning(**fields))
            case "relaunch" if rank == 0:  # It may be preparing files while the others wait.
                self._relaunch = Relaunch(**fields)
                self._client.send(self._relaunch)
            case "lacks_file" if advice := shipped_code_advice(self._hosting.job):
                text = f"{self._hosting.hello.name}: {advice}"
                self._client.send(messages.DataWarning(text=text))
            case "memory":
                extra_bytes = 0 if self._hosting.device == "cpu" else GPU_CONTEXT_BYTES
                num_bytes = fields["num_bytes"] + extra_bytes
                self._update(rank_bytes=max(self._status.rank_bytes, num_bytes))

    def _update(self, **fields: object) -> None:
        self._status = self._status.model_copy(update=fields)


def _pinned_addresses(network: RankNetwork) -> set[str]:
    """Return the first machine's addresses if a remote rank could not follow it to another one."""
    if not network.coordinator_host or choose_backend(network) == COTERIE:
        return set()
    addresses = _addresses_of(network.coordinator_host)
    store_host = host_of(network.store_endpoint)
    return addresses if is_wildcard(store_host) or store_host in addresses else set()


def _addresses_of(host: str) -> set[str]:
    try:
        return set(resolve(host))
    except OSError:
        return {host}
