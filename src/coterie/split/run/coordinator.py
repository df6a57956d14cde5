"""Gathers the agents of a split model, runs its training loop, and responds to requests."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Iterable
from itertools import filterfalse
from pathlib import Path
from threading import Event

from coterie.cluster.host.local_workers import local_agent_names
from coterie.cluster.host.ray_workers import RayWorkers
from coterie.cluster.host.run_host import RunHost
from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.workers.connected import StageFailed, Workers
from coterie.cluster.workers.open_workers import WorkerSettings, workers_on_host
from coterie.config.job import Job, load_job
from coterie.errors import CoterieError, JobError, for_queued_job
from coterie.llm.post_training.user_process import RewardError
from coterie.rounds.coordinator.progress_watch import ProgressWatch
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.run_folder import RunRefused
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import Event as LoggedEvent
from coterie.runs.log.event_text import EventCallback
from coterie.runs.log.process_logs import trim_logs
from coterie.runs.recorder import REQUEST_INTERVAL_S, RunEnd, RunRecorder
from coterie.split.run.loop import MeasureOutputs, SplitLoop
from coterie.split.run.restart import BeforeCrash
from coterie.split.run.stalls import SplitStalls
from coterie.split.training.task import split_task_type
from coterie.tracebacks import split_traceback, traceback_of

REJOIN_TIMEOUT_S = 60.0  # After a crash, the run then continues with the agents that it has.


def train_split(
    run_folder: Path,
    resume: Path | None,
    measure_outputs: MeasureOutputs,
    has_crashed: bool = False,
    show: EventCallback = lambda event: None,
) -> RunEnd:
    """Train a run folder's job until a limit is reached. Raise RunRefused if it cannot begin."""
    job = load_job(run_folder / "job.yaml")
    with RunRecorder(run_folder, job, show) as run:
        before_crash = None
        past_events: Iterable[LoggedEvent] = ()
        if has_crashed:
            past_events = StoredEvents(run_folder / EVENTS_FILE)
            before_crash = BeforeCrash.read(past_events)
            run.log(events.CoordinatorReturned(state="returned", pid=os.getpid()))
        try:
            task = split_task_type(job)(job)
            loop = SplitLoop(job, task, run, resume, measure_outputs, before_crash)
        except CoterieError as error:
            raise RunRefused(f"{error}\n{traceback_of(error)}".strip()) from None
        coordinator = _Coordinator(job, run, loop, past_events)
        previous_handler = signal.signal(signal.SIGTERM, lambda *_: coordinator.stop())
        # The coordinator's own loop calls the user's dataset.
        watch = ProgressWatch(run, "the coordinator", loop.save_snapshot, Event())
        try:
            return watch.call(lambda: asyncio.run(coordinator.run()))
        finally:
            coordinator.close()
            signal.signal(signal.SIGTERM, previous_handler)


class _Coordinator:
    """Opens the host, and responds to requests while the training loop awaits the agents."""

    def __init__(
        self, job: Job, run: RunRecorder, loop: SplitLoop, past_events: Iterable[LoggedEvent]
    ) -> None:
        self._job = job
        self._run = run
        self._loop = loop
        self._workers: Workers | None = None
        self._past_events = past_events  # of the coordinators that have crashed
        self._host: RunHost | None = None
        self._offer = RunOffer.of_split_run(job)
        self._joins = Counter[str]()

    def stop(self) -> None:
        self._run.is_interrupted = True

    def close(self) -> None:
        if self._host:
            self._host.close()

    async def run(self) -> RunEnd:
        run = self._run
        training = asyncio.create_task(self._train())
        failure = ""
        stalls = SplitStalls(run)
        while not training.done():
            mark_alive()
            run.poll_requests()
            run.log_written()
            trim_logs(run.folder)
            self._loop.follow_waits()
            if self._workers:
                self._workers.dismiss(filterfalse(self._loop.needs, self._workers.leaving))
            failure = self._tend_host()
            if failure or (run.is_interrupted and not self._loop.can_save):
                break
            is_training = self._loop.has_begun and not self._loop.has_ended
            if self._workers and is_training and stalls.check(self._workers, self._loop.num_steps):
                break
            await asyncio.wait([training], timeout=REQUEST_INTERVAL_S)
        training.cancel()
        try:
            return await training
        except asyncio.CancelledError:
            self._loop.save_snapshot()
            return self._fail(JobError(failure)) if failure else run.finish(INTERRUPTED)
        except CoterieError as error:
            return self._fail(error)
        except Exception:
            self._loop.save_snapshot()
            raise

    def _tend_host(self) -> str:
        """Keep the backup and the drill going, and return the reason if the agents cannot work."""
        host = self._host
        if host is None or host.workers is None:
            return ""
        if self._loop.has_begun and host.backup:
            host.backup.tick()
        if self._loop.has_begun and not self._loop.has_ended:
            host.follow_progress(self._loop.fraction, time.monotonic())
        return host.workers.check(self._loop.has_begun or self._loop.before_crash is not None)

    def _fail(self, error: CoterieError) -> RunEnd:
        text, traceback = (
            split_traceback(str(error)) if isinstance(error, RewardError) else (str(error), "")
        )
        if isinstance(error, RewardError) and self._job.agents.in_pool:
            text = for_queued_job(text)
        if isinstance(error, StageFailed) and error.is_out_of_memory:
            text = (
                f"{error.name} ran out of memory, even with recomputation and one sample at a "
                "time. Use shorter samples, add an agent, or lower its --memory to give it less."
            )
        self._loop.save_snapshot()
        end = self._run.fail(text, traceback)
        if not self._loop.has_begun:
            raise RunRefused(text) from None
        return RunEnd(
            end.exit_code, {**end.summary, "error": f"{end.summary['error']}\n{traceback}".strip()}
        )

    async def _train(self) -> RunEnd:
        job = self._job
        run = self._run
        host = self._host = RunHost.for_run(job, run.folder, run.log, self._past_events)
        offers = self._offer.describe() if job.agents.remote else ()
        self._loop.log_start(host.address.endpoint, offers)
        is_on_ray = job.engine.kind == "ray"
        settings = WorkerSettings(
            local_names=() if is_on_ray else local_agent_names(job),
            memory_bytes=job.agents.memory,
            root=Path(job.root),
            service="train",
            log_folder=run.folder,
            speeds=job.agents.speeds,
            ray=RayWorkers(run.folder, run.log) if is_on_ray else None,
            job=job,
            files=self._offer,
            offer={"trains": True},
        )
        async with workers_on_host(host, settings, self._on_change) as workers:
            self._workers = workers
            for name in workers.agents:
                self._on_change(name, "joined", "")
            await self._wait_for_agents(workers)
            await self._loop.train(workers)
            host.end_training()
            if host.backup:
                run.log_written(wait=True)
                host.backup.tick()
                host.backup.finish()
        await self._loop.check_delivery()
        return self._loop.finish(num_rejoined=self._joins.total() - len(self._joins))

    async def _wait_for_agents(self, workers: Workers) -> None:
        agents = self._job.agents
        before_crash = self._loop.before_crash
        num_awaited = before_crash.num_agents if before_crash else agents.num_requested
        assert num_awaited is not None
        if len(workers.agents) >= num_awaited:
            return
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(REJOIN_TIMEOUT_S if before_crash else agents.patience_s):
                while (num_joined := len(workers.agents)) < num_awaited:
                    count = f"The run has {num_joined} of its {num_awaited} agents."
                    self._log_waiting(f"Waiting for machines to join. {count}", began_s)
                    await workers.wait_for(num_joined + 1)
        except TimeoutError:
            if before_crash:
                self._log_waiting("The run continues without the others.", began_s, is_over=True)
                return
            raise JobError(
                f"Only {len(workers.agents)} of {num_awaited} agents joined within "
                f"{agents.join_timeout_s:g} s. {self._job.remedy_for_missing_agents}"
            ) from None
        self._log_waiting("All agents have joined.", began_s, is_over=True)

    def _log_waiting(self, text: str, began_s: float, is_over: bool = False) -> None:
        seconds = time.monotonic() - began_s
        self._run.log(events.Waiting(members=[], over=is_over, seconds=seconds, text=text))

    def _on_change(self, name: str, state: str, reason: str) -> None:
        event = events.Agent(member=name, state=state, reason=reason or events.OPTIONAL)
        if state == "joined":
            if self._workers is None:  # It is logged with its process ID once all have started.
                return
            self._joins[name] += 1
            event.pid = self._workers.agents[name].pid or events.OPTIONAL
        self._run.log(event)
