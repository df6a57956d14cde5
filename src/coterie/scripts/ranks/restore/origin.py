"""Decides from where a restarted script continues, and whether its ranks agree on that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from coterie.config.job import RestoreFrom
from coterie.errors import CheckpointError

KEPT = "Both checkpoints are kept."
SCRIPT_OPTION = "`--resume --restore-from script` to continue from what the script has loaded"


class OwnCheckpointFailed(CheckpointError):
    """The script cannot continue from its own checkpoint, but it may from Coterie's."""


@dataclass(frozen=True)
class Start:
    """How a rank that is about to train differs from when the run began."""

    file: str = ""  # the newest file of an earlier attempt that it has read
    has_other_weights: bool = False
    has_moved: bool = False  # whether its loops have other indices
    has_optimizer_state: bool = False
    num_passes: int | None = None  # that it leaves out, if Coterie's checkpoint follows shortly


def has_resumed_itself(starts: Sequence[Start], restore_from: RestoreFrom, num_steps: int) -> bool:
    """Return whether a script continues from its own checkpoint instead of Coterie's.

    Raises:
        CheckpointError: If that is uncertain.

    >>> has_resumed_itself([Start(has_other_weights=True)], "auto", 9)
    False
    >>> has_resumed_itself([Start("last.pt", has_moved=True), Start()], "auto", 9)
    True
    """
    file = next((each.file for each in starts if each.file), "")
    has_moved = any(each.has_moved for each in starts)
    if not (has_moved or any(each.has_other_weights for each in starts)):
        return False
    if restore_from == "script":
        return True
    if restore_from == "coterie" or not file:
        if not has_moved:
            return False
        raise CheckpointError(
            "The restarted script begins at another place in its loops than before, although it "
            "has read no file that Coterie knows from an earlier attempt. It therefore cannot "
            f"reach Coterie's checkpoint of step {num_steps:,}. {KEPT} Use {SCRIPT_OPTION}."
        )
    if has_moved or any(each.has_optimizer_state for each in starts):
        return True
    raise CheckpointError(
        f"The restarted script has read {file} and has other weights than when the run began, but "
        "its loops and its optimizer start anew. It may be continuing, or starting over from those "
        f"weights. {KEPT} Use {SCRIPT_OPTION}, or `--resume --restore-from coterie` to continue "
        f"from Coterie's checkpoint of step {num_steps:,}."
    )


def passes_to_leave_out(starts: Sequence[Start], restore_from: RestoreFrom) -> int | None:
    """Return the passes that precede a script's own checkpoint, if it can go on to Coterie's.

    Coterie's checkpoint loses fewer steps, and has state that most scripts do not save.
    """
    numbers = {each.num_passes for each in starts}
    return numbers.pop() if len(numbers) == 1 and restore_from == "auto" else None


@dataclass(frozen=True)
class Loaded:
    """What a rank holds before its first step. None means that ranks cannot be compared in it."""

    file: str = ""  # see `Start`
    loop_index: int | None = None  # of the script's outermost loop
    optimizer_steps: float | None = None
    weights: str | None = None  # a digest of the model that DDP wraps
    outdated_file: str = ""  # which it has read, although a lost machine has a newer version
    current_file: str = ""  # another earlier file that it has read


def check_agreement(ranks: Mapping[int, Loaded], restore_from: RestoreFrom) -> None:
    """Raise OwnCheckpointFailed if the ranks have loaded different states from earlier files."""
    reader = next((rank for rank, each in ranks.items() if each.file), None)
    if reader is None:
        return
    outdated = next((each.outdated_file for each in ranks.values() if each.outdated_file), "")
    current = next((each.current_file for each in ranks.values() if each.current_file), "")
    if outdated and current and restore_from != "script":
        raise OwnCheckpointFailed(
            f"The script has read {current} and {outdated}, whose newest version was lost with its "
            "machine, so it may have loaded parts of different checkpoints. No step was taken. "
            f"Join from that machine again and resume, or use {SCRIPT_OPTION}."
        )
    first = ranks[reader]
    for rank, other in ranks.items():
        if _differ(first.weights, other.weights):
            what = "different weights"
        elif _differ(first.optimizer_steps, other.optimizer_steps):
            what = "different optimizer states"
        elif _differ(first.loop_index, other.loop_index) and restore_from != "script":
            what = (
                f"the loop indices {first.loop_index} and {other.loop_index} (if that is intended, "
                "pass `--restore-from script`)"
            )
        else:
            continue
        raise OwnCheckpointFailed(
            f"Rank {reader} has read {first.file} and rank {rank} has read "
            f"{other.file or 'no earlier file'}, so they would train on with {what}. No step was "
            "taken. Save the script's checkpoint below the project folder, or copy it to every "
            "machine."
        )


def _differ(first: object, second: object) -> bool:
    return first is not None and second is not None and first != second
