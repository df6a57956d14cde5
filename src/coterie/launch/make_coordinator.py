"""Chooses the coordinator and the agents of a job, and summarises its run. Loads no torch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.config.task_specs import SeparateSpec
from coterie.coordinator.coordinator import Coordinator
from coterie.coordinator.separate.coordinator import SeparateCoordinator
from coterie.coordinator.state.base_run import BaseRun
from coterie.coordinator.state.run_report import summary
from coterie.engines.agent_supervisor import AgentSupervisor
from coterie.engines.processes.local_processes import LocalAgents, local_agent_names
from coterie.engines.ray.remote_agents import RayAgents
from coterie.machine.resources import granted_cores, memory_available_bytes
from coterie.monitor.knowledge_report import save_graph
from coterie.runs import checkpoint
from coterie.runs.audit import audit
from coterie.runs.best_weights import known_value
from coterie.runs.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoint_writer import ResumeState
from coterie.runs.event_log import StoredEvents
from coterie.runs.event_text import Event
from coterie.runs.load_code import weights_summary


def create_coordinator(
    job: Job, run_folder: Path, resume: ResumeState | None, past_events: Iterable[Event]
) -> Coordinator | SeparateCoordinator:
    """The coordinator of a group with one model, or of agents with separate tasks."""
    num_agents = job.agents.num_requested
    assert num_agents is not None
    if not isinstance(job.task, SeparateSpec):
        coordinator = Coordinator(job, num_agents, resume, past_events)
        if job.task is not None:
            best = best_metric_of(job.best, job.task.scores)
            coordinator.run.results.best_value = known_value(run_folder, best)
        return coordinator
    if past_events and (saved := checkpoint.newest_checkpoint(run_folder)):
        newest_checkpoint = checkpoint.load(saved)  # for agents that died with the coordinator
        resume = ResumeState(newest_checkpoint.files, newest_checkpoint.meta)
    return SeparateCoordinator(job, num_agents, resume, past_events)


def create_agents(
    job: Job, run_folder: Path, endpoint: str, launcher_pid: int, log_event: Callable[..., object]
) -> AgentSupervisor:
    """The agents of a job, on this machine or on a Ray cluster."""
    if job.engine.kind == "ray":
        return RayAgents(run_folder, endpoint, log_event)
    return LocalAgents(job, run_folder, endpoint, launcher_pid)


def name_script_logs(job: Job, run_folder: Path) -> str:
    """Where the scripts of other agents than the first one print; empty if there are none."""
    is_local = job.script is not None and job.engine.kind == "local"
    if not (others := local_agent_names(job)[1:] if is_local else []):
        return ""
    logs = " to ".join(dict.fromkeys(f"{name}.log" for name in (others[0], others[-1])))
    return f"prints of other agents than the first are in {run_folder / logs}"


def run_fields(
    run: BaseRun, run_folder: Path, endpoint: str, resume: LoadedCheckpoint | None
) -> dict[str, Any]:
    """What the log says when a run begins or resumes."""
    fields: dict[str, Any] = {
        "name": run_folder.name,
        "folder": str(run_folder),
        "agents": run.num_agents,
        "batch": run.job.batch if run.job.script is None else None,  # its loader chooses it
        "strategy": run.job.strategy,
        "until": run.job.until,
        "endpoint": endpoint,
        "cores": granted_cores(),
        "memory_bytes": memory_available_bytes(),
        "logs": name_script_logs(run.job, run_folder),
    }
    if resume is not None:
        origin, first_round = f"step {resume.step}", resume.meta["round"]
    elif run.is_auto_resumed:
        origin, first_round = "its start", 0
    else:
        return fields
    return {**fields, "resumed_from": origin, "resumed_round": first_round}


def final_summary(
    coordinator: Coordinator | SeparateCoordinator,
    run_folder: Path,
    unwritten_events: Sequence[Event],
    saved: Path | None,
) -> dict[str, Any]:
    """The summary of a run with its last checkpoint; `unwritten_events` follow those in its log."""
    run = coordinator.run
    files = {
        "checkpoint": str(saved) if saved else None,
        "folder": str(run_folder),
        **weights_summary(run.job, run_folder, saved),
    }
    if isinstance(coordinator, SeparateCoordinator):
        save_graph(run_folder)
        return {**coordinator.run.summary(), **files}
    sample_audit = audit(chain(StoredEvents(run_folder / "events.jsonl"), unwritten_events))
    audit_fields = {
        "samples_lost": sample_audit.num_lost,
        "samples_repeated": sample_audit.num_repeated,
    }
    return {**summary(coordinator.run), **audit_fields, **files}
