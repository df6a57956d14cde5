"""Decides when the ranks meet and save, and collects their states on rank 0."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.runs.folder.written_files import timestamp_ns
from coterie.scripts.files.write_watcher import current_watcher
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.restore.capture import State
from coterie.scripts.ranks.restore.drift import DriftChecks
from coterie.scripts.ranks.restore.logs import log_ends
from coterie.scripts.ranks.restore.loops import finished_loops, loop_indices, outermost_index
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.peers import Peers
from coterie.scripts.ranks.restore.position import LoaderPass
from coterie.scripts.ranks.restore.script_state import ScriptState
from coterie.scripts.ranks.restore.snapshots import Beginning, RankRecord, SnapshotWriter

MEETING_INTERVAL_S = 1.0
MIN_SNAPSHOT_INTERVAL_S = 3.0
SNAPSHOT_SHARE = 0.01  # of the time
SHARE_AFTER_SCRIPT = 0.05  # of the time, for snapshots that follow the script's own
MEETINGS_PER_STRIDE = 10  # at most, at the beginnings of epochs
PATIENCE_S = 2.0
MAX_MISSED = 4
SAVE_WARNING = "Coterie could not save the script's state ({error}). A restart loses more steps."


@dataclass
class Schedule:
    """The step of the next meeting, which is equal on all ranks, and the time of the next snapshot.

    >>> schedule = Schedule(every_s=None, met_s=0.0, met_step=100)
    >>> schedule.next_stride(now_s=2.0, num_steps=140)
    20
    """

    every_s: float | None
    met_s: float
    met_step: int = 0
    stride: int = 1
    num_missed: int = 0  # in a row
    save_at_s: float = 0.0
    may_save_s: float = 0.0  # from then on, a snapshot follows each checkpoint of the script

    def step_s(self, now_s: float, num_steps: int) -> float:
        """Return the mean duration of the steps since the last meeting."""
        return max(1e-6, now_s - self.met_s) / max(1, num_steps - self.met_step)

    def next_stride(self, now_s: float, num_steps: int) -> int:
        """Return the number of steps until the next meeting."""
        every_s = MEETING_INTERVAL_S if self.every_s is None else self.every_s
        stride = int(min(every_s, MEETING_INTERVAL_S) / self.step_s(now_s, num_steps))
        return max(1, min(stride, 4 * (num_steps - self.met_step)))

    def patience_s(self, now_s: float, num_steps: int) -> float:
        """Return how long to wait for the other ranks, one of which may be evaluating."""
        return max(PATIENCE_S * 2.0**self.num_missed, 2 * self.step_s(now_s, num_steps))

    def record_meeting(self, now_s: float, num_steps: int, stride: int | None) -> None:
        """Record a meeting. A missed one has no stride."""
        self.num_missed = 0 if stride else self.num_missed + 1
        self.met_s, self.met_step, self.stride = now_s, num_steps, stride or self.num_missed

    def record_snapshot(self, now_s: float, cost_s: float, follows_script: bool = False) -> None:
        """Choose the time of the next snapshot."""
        automatic_s = max(MIN_SNAPSHOT_INTERVAL_S, cost_s / SNAPSHOT_SHARE)
        self.save_at_s = now_s + (automatic_s if self.every_s is None else self.every_s)
        if self.every_s is not None:
            self.may_save_s = self.save_at_s
        elif follows_script:
            self.may_save_s = now_s + cost_s / SHARE_AFTER_SCRIPT


@dataclass
class Saver:
    """Saves the states of all ranks while they are about to request a batch."""

    training: Training
    peers: Peers
    link: RankLink
    writer: SnapshotWriter
    state: ScriptState
    beginning: Beginning
    schedule: Schedule
    began_s: float  # as if all steps had been taken in this process
    saved_step: int = 0
    machine: str = ""

    def __post_init__(self) -> None:
        self._drift = DriftChecks(self.training, self.peers, self.link)

    @property
    def num_steps_late(self) -> int:
        """The number of steps since a meeting became due, which is negative before."""
        return self.training.position.num_steps - self.schedule.met_step - self.schedule.stride

    def is_due(self, source: LoaderPass) -> bool:
        """Return whether the ranks meet before this batch. Scripts usually save between epochs."""
        is_long = MEETINGS_PER_STRIDE * (source.length or 0) >= self.schedule.stride
        is_new = self.training.position.num_steps > self.schedule.met_step
        is_new_epoch = source.is_even and is_long and is_new and not source.num_fetched
        return is_new_epoch or self.num_steps_late >= 0

    def meet(self, source: LoaderPass, stop_reason: str) -> str:
        """Meet the other ranks, and save if that is due. Return why all of them stop, or ""."""
        schedule = self.schedule
        num_steps = self.training.position.num_steps
        now_s = time.monotonic()
        follows_script = self.training.has_saved and now_s >= schedule.may_save_s
        is_urgent = self.link.take_save_request() or bool(stop_reason)
        if is_urgent or follows_script:
            schedule.save_at_s = 0.0
        own = self._propose(now_s, stop_reason, is_urgent)
        plan = self.peers.meet(num_steps, own, schedule.patience_s(now_s, num_steps))
        stride, should_save, agreed_reason, should_compare = plan or (None, False, "", False)
        if plan is None and not self.training.strategy.is_synchronized:
            stride = self.training.strategy.num_steps_to_sync  # A slow rank catches up only there.
        if should_save or should_compare:
            self.training.strategy.synchronize()
        if should_compare:
            self._drift.check()
        if should_save:
            start_s = time.monotonic()
            self._save(source)
            self.training.has_saved = False
            schedule.record_snapshot(time.monotonic(), time.monotonic() - start_s, follows_script)
        schedule.record_meeting(time.monotonic(), num_steps, stride)
        return str(agreed_reason)

    def _propose(self, now_s: float, stop_reason: str, is_urgent: bool) -> list[Any]:
        """Return the next stride, whether to save, why to stop, and whether to check for drift."""
        strategy = self.training.strategy
        stride = self.schedule.next_stride(now_s, self.training.position.num_steps)
        should_save = now_s >= self.schedule.save_at_s
        should_compare = self.peers.size > 1 and now_s >= self._drift.check_at_s
        if (should_save or should_compare) and not (strategy.is_synchronized or is_urgent):
            # Ending a round of local steps by the clock would make the weights depend on timing.
            return [min(stride, strategy.num_steps_to_sync), False, "", False]
        return [stride, should_save, stop_reason, should_compare]

    def _save(self, source: LoaderPass) -> None:
        if watcher := current_watcher():  # A restart does not repeat the saves before a snapshot.
            watcher.report_saves()
        record = None
        changes = State()
        try:
            if not script_sigterm.was_delivered:  # A resumed script must not find a flag to stop.
                changes = self.state.changes()
                record = self._record(source, changes)
        except Exception as error:  # The other ranks still wait for this one.
            self.link.warn(SAVE_WARNING.format(error=error))
        known = set(self.peers.scatter(lambda _: list(changes.tensors)))
        own = {digest: each for digest, each in changes.tensors.items() if digest not in known}
        parts = self.peers.gather((record, own))
        if not parts or not all(records := [each for each, _ in parts]):
            return
        for _, tensors in parts:
            changes.tensors |= tensors
        try:
            self.writer.write(self.training.model, records, changes.tensors)
            self.saved_step = self.training.position.num_steps
        except Exception as error:
            self.link.warn(SAVE_WARNING.format(error=error))

    def _record(self, source: LoaderPass, changes: State) -> dict[str, Any]:
        previous = self.training.source
        record = RankRecord(
            beginning=vars(self.beginning),
            position=vars(self.training.position),
            source=vars(source),
            previous=None if previous is source else vars(previous),
            indices=loop_indices(source.num_fetched > 0),
            finished_loops=finished_loops(),
            training_s=time.monotonic() - self.began_s,
            nodes=changes.nodes,
            digests=list(changes.tensors),
            outermost_index=outermost_index(),
            unix_time_s=timestamp_ns() / 1e9,
            log_ends=log_ends(),
            machine=self.machine,
        )
        return vars(record)
