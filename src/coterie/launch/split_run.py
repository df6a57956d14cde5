"""Starts and ends a run whose model is split among agents. This process is its coordinator."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from coterie.config.job import Job
from coterie.coordinator.files.backup import BackupProvider
from coterie.engines.processes.local_processes import local_agent_names
from coterie.errors import CoterieError, JobError
from coterie.launch.run_keys import load_or_make_keys, remove_keys
from coterie.launch.split_loop import SplitLoop
from coterie.machine.signals import call_on_interrupt
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.run_folder import ResumePoint, RunRefused
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.process_logs import trim_logs
from coterie.runs.recorder import REQUEST_INTERVAL_S, RunEnd, RunRecorder
from coterie.stages.open_pool import PoolSettings, open_pool
from coterie.stages.pool import AgentPool, StageFailed
from coterie.stages.training.task import split_task_type
from coterie.tracebacks import traceback_of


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
