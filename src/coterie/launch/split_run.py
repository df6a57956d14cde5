"""Starts and ends a run whose model is split among agents. This process is its coordinator."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from coterie.config.job import Job
from coterie.coordinator.files.backup import BackupProvider
from coterie.engines.processes.local_processes import local_agent_names
from coterie.errors import CheckpointError, CoterieError, JobError, NonFiniteError
from coterie.launch.run_keys import load_or_make_keys, remove_keys
from coterie.machine.signals import call_on_interrupt
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.epoch_record import EpochRecord
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.run_folder import ResumePoint, RunRefused
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.process_logs import trim_logs
from coterie.runs.recorder import REQUEST_INTERVAL_S, RunEnd, RunRecorder
from coterie.stages.open_pool import PoolSettings, open_pool
from coterie.stages.pool import AgentPool, StageFailed
from coterie.stages.training.learner import SplitLearner, Step
from coterie.stages.training.placement import Placement
from coterie.stages.training.schedule import HyperparameterSchedule
from coterie.stages.training.task import SplitTask, optimizer_factory, split_task_type
from coterie.tasks.datasets.columns import row_order_checksum
from coterie.tasks.datasets.data_signature import describe_data
from coterie.tracebacks import traceback_of
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.sample_order import sample_order_of, shuffle_fingerprint
from coterie.training.shard_optimizer import check_per_parameter, hyperparameters
from coterie.training.sharded_state import ShardedState

ALL_STAGES = "stages"  # Events name this in place of an agent.


def train_split(job: Job, run: RunRecorder, resume_point: ResumePoint | None) -> RunEnd:
    """Train until a limit is reached. Raise RunRefused if training cannot begin."""
    try:
        loop = SplitLoop(job, split_task_type(job)(job), run, resume_point)
    except CoterieError as error:
        raise RunRefused(f"{error}\n{traceback_of(error)}".strip()) from None
    supervisor = _Supervisor(job, run, loop)
    # The caller's thread may already run an event loop, as it does in a notebook.
    with call_on_interrupt(run.interrupt), ThreadPoolExecutor(1, "coordinator") as thread:
        try:
            return thread.submit(asyncio.run, supervisor.run()).result()
        finally:
            supervisor.is_aborted = True
            remove_keys(run.folder)


class _Supervisor:
    """Opens the pool of agents, and responds to requests while the training loop awaits them."""

    def __init__(self, job: Job, run: RunRecorder, loop: SplitLoop) -> None:
        self._job, self._run, self._loop = job, run, loop
        self._pool: AgentPool | None = None
        self._backup = BackupProvider(job, run.folder, run.log) if job.backup_on else None
        self.is_aborted = False

    async def run(self) -> RunEnd:
        run, training = self._run, asyncio.create_task(self._train())
        while not (training.done() or self.is_aborted):
            mark_alive()
            run.poll_requests()
            run.log_written()
            trim_logs(run.folder)
            if self._backup and self._loop.has_begun:
                self._backup.tick()
            if run.is_interrupted and not self._loop.can_save:
                break
            await asyncio.wait([training], timeout=REQUEST_INTERVAL_S)
        training.cancel()
        try:
            return await training
        except asyncio.CancelledError:
            if not self.is_aborted:
                self._loop.save_snapshot()
            return run.finish(INTERRUPTED)
        except CoterieError as error:
            return self._fail(error)
        except Exception:
            self._loop.save_snapshot()
            raise

    def _fail(self, error: CoterieError) -> RunEnd:
        text = str(error)
        if isinstance(error, StageFailed) and error.is_out_of_memory:
            text = f"{error.name} ran out of memory. Lower its --memory, or add an agent."
        self._loop.save_snapshot()
        end = self._run.fail(text)
        if not self._loop.has_begun:
            raise RunRefused(text) from None
        return end

    async def _train(self) -> RunEnd:
        job = self._job
        settings = PoolSettings(
            local_names=local_agent_names(job),
            memory_bytes=job.agents.memory,
            root=Path(job.root),
            service="train",
            log_folder=self._run.folder,
            speeds=job.agents.speeds,
            job=job,
            listen=job.listen,
            ships_code=job.agents.ship,
            keys=load_or_make_keys(self._run.folder, True, job.given_keys),
            on_listen=lambda endpoint, key: self._loop.log_start(endpoint),
            offer={"trains": True},
            backup=self._backup,
        )
        async with open_pool(settings, self._on_change) as pool:
            self._pool = pool
            for name in pool.agents:
                self._on_change(name, "joined", "")
            await self._wait_for_agents(pool)
            await self._loop.train(pool)
            if self._backup:
                self._run.log_written(wait=True)
                self._backup.tick()
                self._backup.finish(lambda: self.is_aborted)
        return self._loop.finish()

    async def _wait_for_agents(self, pool: AgentPool) -> None:
        agents = self._job.agents
        assert agents.num_requested is not None
        if len(pool.agents) >= agents.num_requested:
            return
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(agents.join_timeout_s):
                while (num_joined := len(pool.agents)) < agents.num_requested:
                    count = f"The run has {num_joined} of its {agents.num_requested} agents."
                    self._log_waiting(f"Waiting for machines to join. {count}", began_s)
                    await pool.wait_for(num_joined + 1)
        except TimeoutError:
            raise JobError(
                f"Only {len(pool.agents)} of {agents.num_requested} agents joined within "
                f"{agents.join_timeout_s:g} s. Start the others with `coterie join`, or raise "
                "`agents.join_timeout_s`."
            ) from None
        self._log_waiting("All agents have joined.", began_s, is_over=True)

    def _log_waiting(self, text: str, began_s: float, is_over: bool = False) -> None:
        seconds = time.monotonic() - began_s
        self._run.log(events.Waiting(members=[], over=is_over, seconds=seconds, text=text))

    def _on_change(self, name: str, state: str, reason: str) -> None:
        event = events.Agent(member=name, state=state, reason=reason or events.OPTIONAL)
        if state == "joined":
            if self._pool is None:  # It is logged with its process ID once the pool is open.
                return
            event.pid = self._pool.agents[name].pid or events.OPTIONAL
        self._run.log(event)


class SplitLoop:
    """Goes through the epochs of a job, and evaluates and saves the model."""

    _placement: Placement
    _learner: SplitLearner

    def __init__(
        self, job: Job, task: SplitTask, run: RunRecorder, resume_point: ResumePoint | None
    ) -> None:
        self._job, self._task, self._run, self._resume_point = job, task, run, resume_point
        self._record = EpochRecord(job, task.data.num_train, ALL_STAGES)
        self._optimizer_values = check_per_parameter(optimizer_factory(job), task.layout)
        self._schedule = HyperparameterSchedule(job, task.layout)
        self._order_digest = shuffle_fingerprint(job.seed) ^ row_order_checksum(task.data)
        self._unsaved: tuple[ShardedState, dict[str, Any]] | None = None  # a snapshot and its meta
        self._resumed: LoadedCheckpoint | None = None
        self._resumed_state = self._restore(resume_point) if resume_point else None
        self._snapshot_error = ""
        self.has_begun = False

    def _restore(self, resume_point: ResumePoint) -> ShardedState:
        folder = resume_point.checkpoint_folder
        self._resumed, _ = checkpoint.load_resumable(folder, reads_files=False)
        checkpoint.check_layout(self._task.layout, self._resumed.meta)
        self._record.restore(self._resumed.meta)
        state = ShardedState.open(folder)
        self._schedule.restore(state.trainer)
        return state

    @property
    def can_save(self) -> bool:
        """Whether the current state can be saved without waiting for agents to load it."""
        return self.has_begun and self._learner.is_ready

    async def train(self, pool: AgentPool) -> None:
        """Train on the agents of a pool until a limit is reached, and save the result."""
        run, task = self._run, self._task
        work = replace(task.work, optimizer_values=self._optimizer_values)
        self._placement = Placement(pool, task, work, run.log, self._job.agents.remote > 0)
        state, self._resumed_state = self._resumed_state, None
        self._learner = SplitLearner(task, self._placement, run.folder, run.log, state)
        del state  # Its files take disk space for as long as they are open.
        await self._learner.prepare()
        self.has_begun = True
        run.start_clock()
        self._log_progress()
        try:
            while not self._stop_reason():
                await self._train_epoch()
        except NonFiniteError:
            await self._snapshot()
            raise
        if not (self._record.is_evaluated or run.is_interrupted):
            await self._evaluate()
        await self._snapshot()
        self.save_snapshot()
        await self._placement.report.measure_memory()
        self._log_progress()

    async def _train_epoch(self) -> None:
        record, order = self._record, sample_order_of(self._task.data, self._job.seed)
        lease = record.begin_epoch()
        self._schedule.begin_epoch(record.data_epoch)
        for indices in order.batches(record.data_epoch, lease):
            await self._step(indices)
            if record.is_epoch_complete:
                await self._end_epoch()
            if self._stop_reason():
                return
            await self._between_steps()

    async def _step(self, indices: Sequence[int]) -> None:
        number, groups = self._record.num_steps + 1, hyperparameters(self._schedule.optimizer)
        loss = await self._learner.step(Step(number, indices, groups, self._job.seed))
        self._schedule.end_step()
        self._record.add_step(number, len(indices), loss)
        if self._run.is_progress_due():
            self._log_progress()

    async def _end_epoch(self) -> None:
        self._log_committed()
        self._run.log(epoch := self._record.end_epoch())
        self._schedule.begin_epoch(epoch.data_epoch + 1, epoch.loss)
        if self._record.is_evaluation_due and not self._run.is_interrupted:
            await self._evaluate()

    async def _between_steps(self) -> None:
        cause, is_due = await self._placement.reason_to_move(), self._run.is_checkpoint_due()
        if cause or is_due or self._learner.is_snapshot_due:
            await self._try_snapshot()
        if is_due:
            self.save_snapshot()
        if cause:
            self._learner.split_again(cause)

    async def _evaluate(self) -> None:
        state = await self._try_snapshot()  # A failed evaluation then loses no training.
        record, began_s = self._record, time.monotonic()
        metrics = await self._learner.evaluate()
        self._run.log(record.add_evaluation(metrics, time.monotonic() - began_s))
        if state and (best := self._run.new_best(metrics, record.num_steps, record.epochs_done)):
            self._run.save_best(state.weights_file(best.to_metadata()))

    def _stop_reason(self) -> str:
        if self._run.is_interrupted:
            return INTERRUPTED
        return self._record.reached_limit(self._run.elapsed_s)

    # -- checkpoints ------------------------------------------------------------------------------

    async def _try_snapshot(self) -> ShardedState | None:
        """Take a snapshot, or warn if the disk is full, which does not stop training."""
        try:
            return await self._snapshot()
        except CheckpointError as error:
            if str(error) != self._snapshot_error:
                self._snapshot_error = str(error)
                self._run.warn(self._snapshot_error)
            return None

    async def _snapshot(self) -> ShardedState:
        state = replace(await self._learner.snapshot(), trainer=self._schedule.state())
        self._log_committed()
        self._unsaved = state, self._record.checkpoint_meta(self._task.layout, self._order_digest)
        return state

    def save_snapshot(self) -> None:
        """Write the last snapshot as a checkpoint, which needs no agents."""
        if self._unsaved is not None:
            (state, meta), self._unsaved = self._unsaved, None
            pause_s = self._learner.snapshot_s
            self._run.save(CheckpointData(meta["num_steps"], state.files(), meta, pause_s))

    # -- events -----------------------------------------------------------------------------------

    def log_start(self, endpoint: str) -> None:
        """Log the start of the run, with the address at which other machines can join."""
        run, job, resumed = self._run, self._job, self._resumed
        start = replace(self._record.start_event(job.strategy), endpoint=endpoint)
        run.start(start, resumed, self._resume_point.skipped_warning if self._resume_point else "")
        run.log(events.ModelSignature(**describe_data(self._task.data).model_dump()))
        meta = resumed.meta if resumed else {}
        changed = checkpoint.changed_order_warning(self._order_digest, meta)
        for text in filter(None, (changed, *self._task.warnings)):
            run.warn(text)

    def _log_committed(self) -> None:
        if committed := self._record.commit():
            self._run.log(committed)

    def _log_progress(self) -> None:
        learning_rate = learning_rate_of(self._schedule.optimizer)
        self._run.log(self._record.progress(self._run.elapsed_s, learning_rate))

    def finish(self) -> RunEnd:
        """Wait for the last checkpoint, and log the summary."""
        report, learner, seconds = self._placement.report, self._learner, self._run.elapsed_s
        self._run.log_written(wait=True)
        report.end_plan()
        summary = self._record.summary(seconds, report.strategy, report.shares)
        if learner.num_losses:
            summary.kills_survived, summary.pause_s = learner.num_losses, learner.longest_pause_s
        return self._run.finish(self._stop_reason(), summary)
