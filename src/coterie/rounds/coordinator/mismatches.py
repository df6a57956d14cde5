"""Decides whether an agent has the same model, data, frozen weights and libraries as the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.cluster.transport.control.messages import TaskReady
from coterie.config.job import Job
from coterie.machine.dependencies.libraries import library_mismatch
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.checkpoints.checkpoint import (
    CHANGED_ORDER_ERROR,
    has_changed_order,
    must_match_digests,
)
from coterie.runs.contents import differing_parts
from coterie.runs.log.event_text import join_some
from coterie.runs.signature import changed_tensors
from coterie.types import Layout

TASK_MISMATCH = (
    "The model or data on {name} differs from that of the other agents{differs}. Give each "
    "machine the same code and dataset."
)
ORDER_MISMATCH = (
    "{name} shuffles the samples in a different order from the other agents. Install the same "
    "version of NumPy there, and make the dataset list its samples in the same order everywhere."
)
DATA_MISMATCH = (
    "The training data on {name} differs from that of the other agents: {difference}. Agents "
    "share samples by index, so they must build the same dataset. Give each random generator of "
    "your own a fixed seed, sort file lists and sets, and copy the same files to every machine. If "
    "the samples differ on purpose, pass check_data=False to me.prepare."
)
COPY_MISMATCH = "The data on {name} differs from that on {other} in {parts}. {remedy}"
TASK_REMEDY = "Copy the same files to {name}, or send it the samples with --share-data."
SCRIPT_REMEDY = (
    "Copy the same files to {name}, or send them with --input. If the files are the same, seed the "
    "random generators that build the dataset, and sort its lists of files."
)
BASE_MISMATCH = (
    "The frozen base model on {name} differs from that on {other} in {parts}. Agents do not "
    "exchange what the model's `state_dict` lacks. Copy the same base model to {name}, and give "
    "any random weights a fixed seed."
)
OWN_TENSORS = (
    "The values of {parts} differ between {name} and {other}, which would train different models. "
    "Agents do not exchange what the model's `state_dict` lacks. Register those tensors as "
    "buffers, initialize them with a fixed seed, or pass --agents 1."
)
CHANGED_DATA = (
    "The training data differs from that of the checkpoint: {difference}. Samples that were held "
    "out could now be trained on. Restore the data, or start a new run with --from. If the script "
    "splits its data at random, give that split a fixed seed."
)


def find_mismatch(run: Run, name: str, ready: TaskReady) -> str:
    """Return why an agent cannot train with the others, or "" if it can."""
    if run.first_ready and (reason := find_difference(run, name, ready, *run.first_ready)):
        return reason
    if run.layout is None:
        return _changed_data(run.job, ready, run.resume.meta) if run.resume else ""
    # A restarted coordinator knows these from its log, before any agent has returned.
    known = (run.layout, run.progress.ledger.num_train, run.task_sources, run.job.batch)
    layout = Layout(ready.names, ready.shapes)
    if known == (layout, ready.num_train, ready.sources, ready.batch or run.job.batch):
        return ""
    return TASK_MISMATCH.format(name=name, differs=layout.difference(run.layout))


def _changed_data(job: Job, ready: TaskReady, meta: Mapping[str, Any]) -> str:
    """Return how an agent's samples differ from those of the checkpoint, or ""."""
    # For another number of samples, the ledger's error names both numbers.
    if meta.get("num_train") != ready.num_train or not must_match_digests(job, meta):
        return ""
    stored = DataFingerprint.model_validate(meta["data"]) if meta.get("data") else None
    if ready.data and stored and (difference := ready.data.difference(stored)):
        return CHANGED_DATA.format(difference=difference)
    return CHANGED_ORDER_ERROR if has_changed_order(ready.order_digest, job, meta) else ""


def note_reference(run: Run, name: str, ready: TaskReady) -> None:
    """Keep what the first agent has reported, and add the parts that only a later one has."""
    other, first = run.first_ready or (name, ready)
    merged = {
        field: getattr(ready, field) | getattr(first, field)
        for field in ("data_contents", "frozen_contents", "libraries")
    }
    run.first_ready = other, first.model_copy(update=merged | {"data": first.data or ready.data})


def find_difference(run: Run, name: str, own: TaskReady, other: str, theirs: TaskReady) -> str:
    """Return how the task of the agent `name` differs from that of `other`, or ""."""
    # Other libraries may be the cause of any further difference.
    libraries = {"the run": theirs.libraries, name: own.libraries}
    if mismatch := library_mismatch(name, libraries):
        return mismatch
    if any(
        getattr(own, n) != getattr(theirs, n)
        for n in ("names", "shapes", "num_train", "sources", "batch")
    ):
        differs = Layout(own.names, own.shapes).difference(Layout(theirs.names, theirs.shapes))
        return TASK_MISMATCH.format(name=name, differs=differs)
    if parts := join_some(differing_parts(own.data_contents, theirs.data_contents), ", "):
        remedy = (SCRIPT_REMEDY if run.job.script else TASK_REMEDY).format(name=name)
        return COPY_MISMATCH.format(name=name, other=other, parts=parts, remedy=remedy)
    if own.data and theirs.data and (difference := own.data.difference(theirs.data)):
        return DATA_MISMATCH.format(name=name, difference=difference)
    if own.order_digest != theirs.order_digest:
        return ORDER_MISMATCH.format(name=name)
    if run.is_local(name) and run.is_local(other):  # They have read the same files.
        tensors = theirs.signature.unstored_weights, own.signature.unstored_weights
        parts = join_some(changed_tensors(*tensors), ", ")
        return parts and OWN_TENSORS.format(name=name, other=other, parts=parts)
    if parts := join_some(_changed_base(own, theirs), ", "):
        return BASE_MISMATCH.format(name=name, other=other, parts=parts)
    return ""


def _changed_base(own: TaskReady, theirs: TaskReady) -> list[str]:
    files = theirs.signature.processor_files
    return (
        [
            name
            for name, each in own.signature.processor_files.items()
            if files.get(name, each) != each
        ]
        or changed_tensors(theirs.signature.unstored_weights, own.signature.unstored_weights)
        or differing_parts(own.frozen_contents, theirs.frozen_contents)
    )
