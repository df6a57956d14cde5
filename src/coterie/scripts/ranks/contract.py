"""What a rank is told when it starts, and what it reports to its agent. Loads no torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from coterie.config.job import RestoreFrom


@dataclass(frozen=True)
class RankNetwork:
    """How the ranks of one attempt reach each other."""

    rank: int
    world_size: int
    store_endpoint: str  # of an AddressStoreServer that outlives the ranks
    attempt: int = 0  # keeps the store's keys apart from those of earlier attempts
    address: str = "127.0.0.1"  # the only one that this rank may listen on
    coordinator_host: str = ""
    is_one_machine: bool = True
    encrypts: bool = True
    device_types: tuple[str, ...] = ("cpu",)  # of all ranks, without repeats
    shares_gpus: bool = False  # whether any GPU has several ranks


@dataclass(frozen=True)
class RankProgress:
    """How far training has come since the start of the run. None means unknown."""

    num_steps: int
    num_samples: int | None = None  # over all ranks
    num_epochs: float | None = None
    global_batch_size: int | None = None
    loss: float | None = None  # of rank 0
    why_not_restorable: str = ""  # a sentence, or "" if Coterie saves the script's state
    origin: str = ""  # identifies the checkpoint that a restarted script has loaded itself
    has_passed_over: bool = False  # whether it has done so in place of Coterie's checkpoint
    has_handler: bool = False  # for SIGTERM


@dataclass(frozen=True)
class SnapshotSettings:
    """When the ranks synchronise, save their state and stop, and which state they start from."""

    folder: Path  # in which rank 0 creates a subfolder for each snapshot
    every_s: float | None = None  # None chooses the interval from the cost of a snapshot
    until: Mapping[str, float] = field(default_factory=dict)  # `steps` and `epochs`
    may_skip: bool = True  # False repeats the finished steps, after `SkippingFailed`
    is_restoring: bool = False
    num_steps: int = 0  # of the snapshot that is restored
    restore_folder: Path | None = None  # set on rank 0 only
    restore_from: RestoreFrom = "auto"
    kept_folder: Path | None = None  # see KeptFiles; the run's first attempt has none
    earlier_since_s: float = 0.0  # the Unix time from which files may be results of this run
    earlier_files: tuple[str, ...] = ()  # that earlier attempts wrote below the project folder
    outdated_files: tuple[str, ...] = ()  # relative to it; a lost machine has a newer version
    is_queued: bool = False  # whether a pool runs the script
    joined_machine: str = ""  # identifies this machine, unless it is the run's own
    shares_data: bool = True  # whether a rank may take samples to another machine
    strategy: str = "auto"
    seed: int = 0  # for a strategy that draws random numbers


class RankLink(Protocol):
    """A rank's connection to its agent. Any thread may use it."""

    @property
    def is_stop_requested(self) -> bool:
        """Whether the run should save and end. Only rank 0 is told."""

    @property
    def is_termination_requested(self) -> bool:
        """Whether the script should receive SIGTERM."""

    def take_save_request(self) -> bool:
        """Return whether a snapshot was requested since the last call. Only rank 0 is told."""

    def report_progress(self, progress: RankProgress) -> None:
        """Report the first step at once, later ones about twice a second, and the last one."""

    def report_place(self, place: Mapping[str, object] | None) -> None:
        """Report the fields of a `RankPlace` while steps have stopped, and None afterwards."""

    def report_snapshot(self, folder: Path, num_steps: int, meta: Mapping[str, Any]) -> None:
        """Hand over a complete snapshot. The agent deletes the folder when it has been sent."""

    def report_stop(self, reason: str) -> None:
        """Say why Coterie is about to end the script."""

    def warn(self, text: str) -> None:
        """Show a warning. The run shows equal warnings once."""


@dataclass(frozen=True)
class RunAccess:
    """How a rank on another machine fetches models and samples from the run."""

    endpoint: str
    key: str = field(repr=False)
    name: str  # of its agent


@dataclass(frozen=True)
class RankSetup:
    """The first line of a rank's standard input. Then follow `stop`, `save` and `terminate`."""

    job: Mapping[str, Any]
    network: RankNetwork
    snapshots: SnapshotSettings
    reports: Path  # the file to which the rank appends its reports, as lines of JSON
    agent_pid: int
    device: str = "cpu"
    rest_ratio: float = 0.0  # the pause after a step, relative to the step's CPU time
    access: RunAccess | None = None
    records_folder: Path | None = None  # see WrittenFiles
    exchanges_files: bool = False  # whether the ranks may work in different folders
    file_requests: str = field(default="", repr=False)  # the address of a `FileRequestServer`
    read_filter: str | None = None  # see `ReadFilter.address`; it is None without a filter
