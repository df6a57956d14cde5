"""Writes the events and checkpoints of separate tasks that are trained in this process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.config.job import Job
from coterie.launch.separate_tasks import (
    ComputeCost,
    SeparateTasksEngine,
    measured_cost,
)
from coterie.monitor.knowledge_report import save_graph
from coterie.runs import checkpoint
from coterie.runs.checkpoint_writer import (
    CheckpointData,
    CheckpointWriter,
    ResumeState,
    WrittenCheckpoint,
)
from coterie.runs.event_log import BufferedEventLog
from coterie.runs.event_text import EventCallback
from coterie.runs.load_code import weights_summary
from coterie.runs.requests import take_request
from coterie.training.learner import LearnerSetup


class SeparateTasksRun:
    """A run of separate tasks, with its folder."""

    def __init__(
        self,
        job: Job,
        run_folder: Path,
        show: EventCallback,
        agent_names: Sequence[str],
        setups: Mapping[str, LearnerSetup] | None = None,
        checkpoint_folder: Path | None = None,
        compute_cost: ComputeCost = measured_cost,
    ) -> None:
        self._job, self._run_folder = job, run_folder
        self._show, self._agent_names = show, agent_names
        self._log = BufferedEventLog(run_folder / "events.jsonl")
        self._writer = CheckpointWriter(run_folder, job.keep_checkpoints)
        saved = checkpoint.load(checkpoint_folder) if checkpoint_folder is not None else None
        resume_state = None if saved is None else ResumeState(saved.files, saved.meta)
        self._resume_fields = {} if saved is None else {"resumed_from": f"step {saved.step}"}
        self.stop_reason = ""
        self._engine = SeparateTasksEngine(
            job, agent_names, self._log_event, setups, compute_cost, resume_state
        )
        self._engine.keeps_events = False  # the log has them, and there are no faults to replay
        self._engine.with_checkpoint_handler(self._save, self._writer.add_best)

    def stop(self) -> None:
        """Stop early; the run can be resumed. The second call stops at once, without saving."""
        if self.stop_reason:
            raise KeyboardInterrupt
        self.stop_reason = "interrupted"
        self._engine.stop(self.stop_reason)

    def run_to_end(self) -> tuple[dict[str, Any], str]:
        """Train until the end; the summary, and why the run failed, if it did."""
        job, name = self._job, self._run_folder.name
        run_fields = {
            "name": name,
            "folder": str(self._run_folder),
            "agents": len(self._agent_names),
        }
        self._log_event(
            "run", **run_fields, batch=job.batch, until=job.until, **self._resume_fields
        )
        if job.knowledge is not None and job.knowledge.store:
            text = (
                f"one agent shares knowledge within its process, not through {job.knowledge.store}"
            )
            self._log_event("warning", text=f"{text}; leave out knowledge.store, or use two agents")
        coordinator = self._engine.run()
        self._log_checkpoints(self._writer.close())
        failure, saved = coordinator.run.failure, checkpoint.newest_checkpoint(self._run_folder)
        path_fields = {
            "checkpoint": str(saved) if saved else None,
            "folder": str(self._run_folder),
            **weights_summary(self._job, self._run_folder, saved),
        }
        summary = self._log_event("summary", **coordinator.run.summary(), **path_fields)
        reason = failure or self.stop_reason or coordinator.run.reached_limit()
        is_ok = not (failure or self.stop_reason)
        self._log_event("stopped", reason=reason, ok=is_ok, resumable=bool(saved))
        self._log.close()
        save_graph(self._run_folder)
        if failure and coordinator.run.failure_traceback:
            failure += f"\n{coordinator.run.failure_traceback}"
        return summary, failure

    def _save(self, new_checkpoint: CheckpointData) -> None:
        self._log_checkpoints(self._writer.take_finished())
        self._writer.add(new_checkpoint)

    def _log_checkpoints(self, finished: Sequence[WrittenCheckpoint]) -> None:
        for written in finished:
            if written.error:
                self._log_event("warning", text=written.error)
            else:
                self._log_event("checkpoint", **written.event_fields())
        for kind, fields in self._writer.take_best_events():
            self._log_event(kind, **fields)

    def _log_event(self, kind: str, **fields: Any) -> dict[str, Any]:
        event = self._log.write(kind, **fields)
        self._show(event)
        if kind == "progress" and not self.stop_reason and take_request(self._run_folder, "stop"):
            self.stop()
        return event
