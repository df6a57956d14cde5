"""The sentences that tell a user why a dataset has no workers, and what to do about it."""

from __future__ import annotations

from coterie.errors import JobError
from coterie.machine.processes import isolated_fork


def _because(reason: str, remedy: str) -> str:
    return f"The dataset is read on the training thread, because {reason}. {remedy}"


_PREPARE = "Prepare its samples before the run, so that reading them is fast."
_AUGMENT = "Wrap the augmentation in `coterie.Transformed`, and let it use the global generators."

NO_FORK = _because("workers for your own datasets need Linux", _PREPARE)
STREAM = _because("a stream can be read only in order", "Use a map-style dataset.")
RANDOM = _because("it or `collate` draws random numbers", _AUGMENT)
UNREPEATABLE = _because("it returns different batches for the same indices", _AUGMENT)
DIFFERENT = _because("a worker has read a different batch than that thread", _PREPARE)
PRINTS = _because(
    "it prints, logs or uses an open connection", "Remove its output, and read from local files."
)
RAISES = _because("it has raised errors in its workers", _PREPARE)
HANGS = _because("its workers have stopped responding", _PREPARE)
DIES = _because("its workers have died", "Check that the machine has enough free memory.")
NO_MEMORY = _because("there is no memory for a worker", "Free some memory, or raise `--memory`.")
NO_PROCESS = _because("the system cannot start a worker", "Free some memory or processes.")
TOO_LARGE = _because(
    "checking its objects for changes takes about as long as reading a batch",
    "Keep its records in a few arrays, or in a list of tuples.",
)
BY_EXIT_CODE = {
    isolated_fork.WROTE_FILE: _because("it writes to files", "Write them before the run."),
    isolated_fork.WROTE_SHARED_MEMORY: _because(
        "it writes to shared memory or crashes in a worker", _PREPARE
    ),
    isolated_fork.CONNECTED: _because("it uses the network", "Download its files before the run."),
    isolated_fork.STARTED_PROCESS: _because("it starts other programs", _PREPARE),
}
LATE_DIFFERENCE_ERROR = (
    "A worker has read a different batch than the training thread, so the dataset depends on "
    "something that Coterie cannot observe, such as a file that changes. Recent batches may have "
    "been outdated. Set COTERIE_INPUT_WORKERS=0."
)


class OutdatedBatches(JobError):
    """Workers have delivered batches that the training thread may have read differently."""


def stateful(label: str) -> str:
    return _because(f"reading it changes {label}", "Remove its counters and caches.")


def changing(label: str) -> str:
    return _because(f"{label} keeps changing", "Change it only between epochs.")


def unwatchable(what: str) -> str:
    remedy = "Keep its data in lists, in arrays in main memory, or in read-only files."
    return _because(f"it holds {what}", remedy)


def unsendable(error: Exception) -> str:
    reason = f"a worker cannot send its batches ({str(error).rstrip('.'):.80})"
    return _because(reason, "Return only CPU tensors and objects that can be pickled.")
