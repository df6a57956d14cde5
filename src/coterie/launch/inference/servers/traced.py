"""Serves a model other than a language model on stages, which tracing finds."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from coterie.cluster.workers.open_workers import WorkerSettings
from coterie.launch.inference.on_agents import OWN_AGENTS
from coterie.launch.inference.servers.front import run_front
from coterie.launch.inference.servers.local_agent import local_agent_command
from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.loading.source import Source
from coterie.serving.replacing import NewerModels
from coterie.serving.stages.outline import MappedWeights, Outline
from coterie.serving.stages.service import StageService, StageSettings

if TYPE_CHECKING:
    from coterie.serving.replicas.invitation import Invitation


def serve_in_stages(
    session: ServeSession, source: Source, num_local: int, invitation: Invitation | None
) -> None:
    """Serve requests with one process per pipeline stage until this process is stopped."""
    settings = session.settings
    named = replace(source, name=settings.name or source.name)
    outline = Outline.open(named, settings.model, settings.use_keys)
    outline.check_stages(settings.num_stages or 1)
    stages = StageSettings(outline, settings.num_stages, bool(invitation), settings.limits)
    workers = WorkerSettings(
        [f"{OWN_AGENTS}{index}" for index in range(num_local)],
        device=settings.device,
        command=local_agent_command("stage", session.sources, settings),
        offer={"model": named.name, "task": source.task},
    )
    if invitation:
        workers = invitation.extend(workers)
    newer = NewerModels(
        partial(source.newest_version, settings.step),
        partial(MappedWeights.open, source, settings.step, outline.model.module),
    )
    service = StageService(workers, stages, newer, session.report, session.tell)
    run_front(session, named.name, service.open)
