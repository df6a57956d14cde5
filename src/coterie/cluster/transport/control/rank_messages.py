"""The messages of a script that runs as real ranks.

Both sides repeat their whole state, so a lost message or a restarted coordinator does no harm. An
attempt is one start of all ranks.
"""

from __future__ import annotations

from typing import Any, ClassVar, Literal

from pydantic import Field

from coterie.cluster.transport.control.message_base import (
    Count,
    Endpoint,
    FilePath,
    NonNegative,
    Positive,
    WireMessage,
)
from coterie.config.job import Launcher, RestoreFrom

Fault = Literal["script", "memory", "machine", "network", "skipping", "checkpoint", "mismatch"]
SUSPENDED = "suspended"  # why the ranks of a queued script stop when the pool interrupts them
HANDLER_S = 30.0  # for which a script may go on training after its handler has received SIGTERM


class Relaunch(WireMessage):
    """The script has shown that it expects another launcher, so all agents must start it again."""

    STOP_REASON: ClassVar[str] = "the script starts again"

    kind: Literal["relaunch"] = "relaunch"
    earlier: Launcher
    launcher: Launcher
    reason: str
    is_alone: bool = False  # whether it must have a single rank


class RankExit(WireMessage):
    """How a rank's process has ended."""

    code: int
    error: str = ""  # the script's exception
    fault: Fault = "script"


class TrainedSoFar(WireMessage):
    """The progress that rank 0 has reported. None means unknown."""

    num_steps: Count = 0
    num_samples: Count | None = None
    num_epochs: NonNegative | None = None
    global_batch_size: Count | None = None
    loss: float | None = None
    why_not_restorable: str = ""
    origin: str = ""  # see RankProgress
    has_passed_over: bool = False
    has_handler: bool = False


class RankPlace(WireMessage):
    """Where a rank stands whose steps have stopped."""

    where: str
    is_waiting: bool = False  # in a collective, for other ranks
    work: Count = 0  # changes while the rank loads batches or writes files


class RankStatus(WireMessage):
    """What an agent can offer to ranks, and how its ranks of the latest attempt are doing."""

    kind: Literal["rank-status"] = "rank-status"
    speed: Positive  # comparable with the speeds of the run's other agents
    store_endpoint: Endpoint
    gpus: tuple[str, ...] = ()  # the CUDA identifiers that the agent sees; it uses the first one
    rank_bytes: Count = 0  # the peak memory of one rank, or the least that one needs
    attempt: Count = 0
    backend: str = ""  # a sentence about the collectives
    exits: dict[int, RankExit] = Field(default_factory=dict)
    is_settling: bool = False  # whether an exit or a snapshot is about to be reported
    progress: TrainedSoFar | None = None
    places: dict[int, RankPlace] = Field(default_factory=dict)
    stop_reason: str = ""  # why Coterie has ended the script


class RanksSaved(WireMessage):
    """The agent of rank 0 has sent all files of a snapshot."""

    kind: Literal["ranks-saved"] = "ranks-saved"
    attempt: Count
    num_steps: Count
    files: tuple[FilePath, ...]
    meta: dict[str, Any]


class RankSlot(WireMessage):
    """One rank's place among the nodes of torchrun."""

    rank: Count
    local_rank: Count
    local_world_size: Count
    node: Count
    gpus: tuple[str, ...] = ()  # indexed by the local rank


class RankOrder(WireMessage):
    """The ranks that an agent runs in an attempt, which is 0 for none. It ends all other ranks."""

    kind: Literal["rank-order"] = "rank-order"
    attempt: Count
    slots: tuple[RankSlot, ...] = ()
    num_nodes: Count = 1
    store_endpoint: Endpoint = ""
    is_one_machine: bool = True
    exchanges_files: bool = False  # whether the ranks may work in different folders
    device_types: tuple[str, ...] = ("cpu",)
    shares_gpus: bool = False
    restore_files: tuple[FilePath, ...] = ()  # which the agent of rank 0 has been sent
    restore_step: Count = 0  # of that checkpoint
    may_skip: bool = True  # the finished steps of the checkpoint, instead of repeating them
    restore_from: RestoreFrom = "auto"
    restart_name: str = Field(default="", pattern=r"^[\w-]*$")  # "" in the run's first attempt
    earlier_since_s: float = 0.0  # see SnapshotSettings
    outdated_files: tuple[str, ...] = ()
    num_save_requests: Count = 0
    should_terminate: bool = False  # whether the script receives SIGTERM
    should_stop: bool = False
