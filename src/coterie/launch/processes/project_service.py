"""Serves a script's workspace on the run's port, and removes the agents that lack a part of it."""

from __future__ import annotations

from pathlib import Path
from queue import SimpleQueue
from typing import Any

from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.workspaces import messages
from coterie.cluster.workspaces.messages import LackReport
from coterie.cluster.workspaces.node_workspace import Lacked
from coterie.cluster.workspaces.project_offer import ProjectOffer
from coterie.config.job import Job
from coterie.rounds.coordinator.state.base_run import BaseCoordinator
from coterie.runs.log.event_text import printable

Verdict = tuple[list[str], bool, str]  # a machine's agents, whether they must leave, and why


class ProjectService:
    """The broker's threads judge what machines report, and `tick` applies the verdicts."""

    def __init__(self, job: Job, run_folder: Path) -> None:
        self.offer = ProjectOffer(job, run_folder)
        self._verdicts: SimpleQueue[Verdict] = SimpleQueue()

    def serve(self, broker: FetchBroker) -> None:
        self.offer.provide(broker)
        broker.provide(messages.LACKS, self._on_report)

    def _on_report(self, machine: str, body: bytes) -> bytes:
        report = LackReport.decode(body)
        agents = [machine, *(name for name in report.agents if name != machine)]
        if report.problem:
            self._verdicts.put((agents, True, f"{machine} cannot run the job. {report.problem}"))
        lacked = Lacked(report.variables, report.files, report.absolute_paths)
        for must_leave, text in self.offer.judge(machine, lacked):
            self._verdicts.put((agents, must_leave, text))
        return b""

    def tick(self, coordinator: BaseCoordinator[Any], now_s: float) -> None:
        """Continue without a machine that lacks something, or fail if it has already trained."""
        run = coordinator.run
        while not self._verdicts.empty():
            agents, must_leave, text = self._verdicts.get()
            text = printable(text)
            agents = [name for name in agents if run.is_remote(name)] if must_leave else []
            if any(map(run.is_training_on, agents)):
                run.fail(text)
                return
            members = [name for name in agents if name in run.membership.members]
            for name in members:
                coordinator.reject(name, text, now_s)
            if not members:
                run.outbox.warn_once(text)
            run.visitors.update(agents)
