"""Serves a whole model with replicas, which are local processes or machines that join."""

from __future__ import annotations

from dataclasses import asdict, replace
from functools import partial

from coterie.cluster.workers.open_workers import WorkerSettings
from coterie.launch.inference.on_agents import OWN_REPLICAS
from coterie.launch.inference.servers.front import run_front
from coterie.launch.inference.servers.local_agent import local_agent_command
from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.loading.source import Source
from coterie.serving.models.model import joined
from coterie.serving.replicas.invitation import Invitation
from coterie.serving.replicas.keeper import open_replicas


def serve_with_replicas(
    session: ServeSession, source: Source, invitation: Invitation | None
) -> None:
    """Serve requests until this process is stopped."""
    settings = session.settings
    name = joined(session.names)
    # A replica that joins does not share its machine's memory with the local ones.
    joined_limits = replace(settings.limits, num_replicas=1)
    workers = WorkerSettings(
        [f"{OWN_REPLICAS}{index}" for index in range(settings.replicas)],
        device=settings.device,
        command=local_agent_command("replica", session.sources, settings),
        offer={"model": name, "task": source.task, "limits": asdict(joined_limits)},
    )
    if invitation:
        workers = invitation.extend(workers, invitation.model_offer(name))
    open_workers = partial(
        open_replicas, workers, session.report, session.tell, invitation, settings.max_wait_s
    )
    has_single_replica = settings.replicas == 1 and not invitation
    run_front(session, name, open_workers, has_single_replica)
