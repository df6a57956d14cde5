"""Runs the batch job of `predict` or `evaluate`: its replicas, its files and its progress."""

from __future__ import annotations

import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from coterie.config.run_names import run_name_like
from coterie.data.progress import progress
from coterie.errors import JobError
from coterie.launch.inference.batch_settings import BatchSettings
from coterie.launch.inference.placement import Placement
from coterie.machine.network.event_loop import background_loop
from coterie.migrations.batch_jobs import resumed_identity
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import format_duration, printable
from coterie.runs.recorder import RunRecorder
from coterie.serving.batch.identity import file_stamps, job_identity
from coterie.serving.batch.job import BatchJob, Replica, Replicas
from coterie.serving.batch.messages import Order, Part
from coterie.serving.batch.same_model import check_same_model
from coterie.serving.batch.spool import Spool
from coterie.serving.batch.store import START_AGAIN, Store
from coterie.serving.loading.source import Source
from coterie.serving.outputs.text_formats import writing

SPOOLED_BYTES = 4 << 20  # More inputs than this move from memory to the disk.
NUM_RECENT = 120  # reports of progress, from which the speed is measured


def tell(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)


@dataclass
class Batch:
    """One job. Its caller fills `spool`, and then calls `compute`."""

    source: Source
    settings: BatchSettings
    order: Order
    spool: Spool
    store: Store
    stack: ExitStack
    replicas: Replicas = field(default_factory=Replicas)
    is_proven: bool = True  # whether the finished rows are known to come from this model
    _run: RunRecorder | None = None

    @classmethod
    @contextmanager
    def open(
        cls, source: Source, settings: BatchSettings, order: Order, kept: Path | None, resumes: bool
    ) -> Iterator[Batch]:
        """Yield a job that keeps its finished rows in the file `kept`, if that is given."""
        with ExitStack() as stack:
            if kept:
                with writing(kept):
                    kept.parent.mkdir(parents=True, exist_ok=True)
            store = stack.enter_context(Store.open(kept))
            if store.attempts() and not resumes:
                tell(
                    f"{WARNING_PREFIX}The job starts again. Add --resume to use the rows in {kept}."
                )
            identity = job_identity(source, settings.step, settings.model, order) if kept else {}
            is_proven = True
            if resumes and (attempts := [text for _, text, _ in store.attempts()]):
                stamps = file_stamps(source, settings.step, order)
                identity, is_proven = resumed_identity(identity, stamps, attempts)
            store.begin(identity, resumes)
            folder = str(kept.parent) if kept else None  # The usual one may be in memory.
            file = tempfile.SpooledTemporaryFile(SPOOLED_BYTES, dir=folder)  # noqa: SIM115
            try:
                spool = Spool(stack.enter_context(file))
                yield cls(source, settings, order, spool, store, stack, is_proven=is_proven)
            except (JobError, KeyboardInterrupt) as error:
                if (
                    kept
                    and START_AGAIN not in str(error)
                    and (num_rows := sum(store.rows_by_device().values()))
                ):
                    tell(f"{num_rows:,} finished rows are kept in {kept}. Continue with --resume.")
                raise

    @cached_property
    def placement(self) -> Placement:
        return self.settings.place(self.source, self.order.generates)

    @property
    def uses_agents(self) -> bool:
        return self.settings.uses_agents or self.placement.route == "split"

    def start(self, command: str, runs: Path, open_here: Callable[[], Any]) -> None:
        """Start the agents, or else open the model in this process."""
        if not self.uses_agents:
            self._add_own(open_here())
            return
        from coterie.launch.inference.batch_machines import BatchMachines

        enter = self.stack.enter_context
        self._run = enter(self._recording(runs, run_name_like(f"{command}-{self.source.name}")))
        machines = BatchMachines(
            self.source,
            self.settings,
            self.order,
            self.placement.num_local,
            self._run,
            enter(ExitStack()),
        )
        work = [machines.watch]
        if self.placement.route == "split":
            self._add_own(enter(machines.split_model(runs)))
        else:
            work.append(machines.keep_replicas)
        in_background = enter(background_loop())
        for each in work:
            call = in_background(each(self.replicas))
            call.add_done_callback(
                lambda c: self.replicas.inbox.put(c.cancelled() or c.exception())
            )

    def _add_own(self, model: Any) -> None:
        from coterie.serving.batch.predictor import Predictor

        predictor = self.stack.enter_context(closing(Predictor(model, self.order)))
        in_background = self.stack.enter_context(background_loop())

        def submit(start: int, data: bytes) -> Future[bytes]:
            if not isinstance(result := predictor.compute(start, data), bytes):
                return in_background(result)
            (done := Future[bytes]()).set_result(result)
            return done

        read = predictor.reader.read if predictor.reader.has_workers else None
        self.replicas.ready.append(Replica("", predictor.info, submit, read))

    @contextmanager
    def _recording(self, runs: Path, name: str) -> Iterator[RunRecorder]:
        try:
            folder = self.settings.log_to or reserve_folder(runs, name)
        except OSError as error:
            raise JobError(f"Cannot write to {runs}: {error.strerror}. Set --runs.") from None
        with exclusive_use(folder), RunRecorder(folder) as run:
            run.has_checkpoints = False
            run.start(events.Run(model=self.source.name))
            try:
                yield run
            except BaseException as error:
                run.is_interrupted = True  # A full disk must not hold back the error.
                if isinstance(error, KeyboardInterrupt):
                    run.finish(INTERRUPTED)
                raise
            run.finish("all rows are computed")

    def compute(self, max_errors: int | None, check: Callable[[Part], object] = bool) -> BatchJob:
        """Compute the missing rows, and show the progress."""
        job, total = BatchJob(self.spool, self.store, max_errors, check), len(self.spool)
        if not self.is_proven:
            num_checked = check_same_model(self.spool, self.store, self.replicas)
            tell(
                "The model's files have another date, and no digest of them is stored. "
                f"{num_checked:,} finished rows were computed again, and they agree."
            )
        if num_kept := job.num_done - len(job.errors):
            tell(f"Resuming with {num_kept:,} of {total:,} rows finished.")
        if self.uses_agents and (warning := self.replicas.model().purpose_warning):
            tell(WARNING_PREFIX + warning)
        if total > 1 and (warning := self.replicas.model().warning):
            tell(WARNING_PREFIX + warning)
        recent, note = deque([(began_s := time.monotonic(), job.num_done)], NUM_RECENT), ""

        def report(num_done: int) -> None:
            nonlocal note
            now_s, (since_s, num_before) = time.monotonic(), recent[0]
            per_s = (num_done - num_before) / max(now_s - since_s, 1e-3)
            eta_s = (total - num_done) / per_s if per_s else None
            note = (
                f" of {total:,} rows"
                + f", {per_s:,.1f}/s, {format_duration(eta_s)} left" * bool(eta_s)
            )
            advance(num_done - recent[-1][1])
            recent.append((now_s, num_done))
            if self._run:
                event = events.Progress(
                    steps=num_done, loss=None, per_s=per_s, elapsed_s=now_s - began_s
                )
                self._run.log(replace(event, fraction=num_done / total, eta_s=eta_s))

        with progress("Predicting", total, lambda: note) as advance:
            advance(job.num_done)
            job.run(self.replicas, report)
        for text in job.notices():
            tell(WARNING_PREFIX + text)
        for device, num_rows in self.store.rows_by_device().items() if self._run else ():
            tell(f"{device} computed {num_rows:,} rows.")
        return job
