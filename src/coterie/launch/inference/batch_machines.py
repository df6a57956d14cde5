"""Gives a batch job its agents: local processes, machines that join, or the nodes of Ray."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from coterie.cluster.host.ray_workers import RayWorkers
from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.cluster.workers.transfer import send_files
from coterie.cluster.workers.wire import Message
from coterie.config.job import Job, dump_job, parse_job
from coterie.engines.ray.cluster_probe import resolve_ray_job
from coterie.errors import JobError
from coterie.launch.inference.batch_settings import BatchSettings
from coterie.launch.inference.inviting import InvitationSettings, open_invitation
from coterie.launch.inference.on_agents import OWN_REPLICAS, SplitModel, print_change, print_plan
from coterie.launch.jobs.open_job import can_ship
from coterie.machine.processes.python_command import module_command
from coterie.monitor.error_lines import printable_lines
from coterie.runs.log import events
from coterie.runs.recorder import RunRecorder
from coterie.serving.batch.identity import weights_stamp
from coterie.serving.batch.job import TICK_S, Replicas
from coterie.serving.batch.keeper import BatchKeeper
from coterie.serving.batch.messages import Order
from coterie.serving.loading.source import Source
from coterie.serving.replicas.invitation import Invitation
from coterie.serving.replicas.model_files import run_files

AGENT_COMMAND = module_command("coterie.launch.inference.batch_agent")


def _show(_: object, lines: Any) -> None:
    print(*map(printable_lines, lines), sep="\n", file=sys.stderr, flush=True)


@dataclass
class BatchMachines:
    """The agents of one job. `stack` ends what they need, such as the invitation."""

    source: Source
    settings: BatchSettings
    order: Order
    num_local: int
    run: RunRecorder
    stack: ExitStack
    _ray: RayWorkers | None = None
    _working: dict[str, list[str]] = field(default_factory=dict)
    _num_stages: Callable[[], int] = int

    @contextmanager
    def split_model(self, runs: Path) -> Iterator[Any]:
        """Yield a language model whose layers are on the agents."""
        from coterie.serving.batch.responder import MAX_RUNNING

        invitation = self._invite()
        split = SplitModel(self.source, self.settings.placement, MAX_RUNNING, self.order.use, runs)
        with split.running(self.num_local, self._tell, print_plan, invitation) as keeper:
            self._num_stages = lambda: keeper.capacity().num_stages
            yield split.model

    async def keep_replicas(self, replicas: Replicas) -> None:
        """Offer a replica for each agent until this task is cancelled."""
        source, settings = self.source, self.settings
        stamp = weights_stamp(source, settings.step)
        version, files = source.newest_version(settings.step), None
        if settings.is_open and not source.is_huggingface:  # Open files outlast newer weights.
            version, files = run_files(source, settings.step)
        values = {"version": version, "learner": source.learner}

        async def load(agent: RemoteAgent) -> Message:
            if files and not agent.is_local:
                return await send_files(agent, "batch.load", source.name, files, **values)
            loaded = await agent.call("batch.load", Message(values))
            if stamp != weights_stamp(source, settings.step):
                raise JobError(f"The weights of {source.name} have changed. Start the job again.")
            return loaded

        local = {"source": str(source.path.absolute() / source.learner), "step": settings.step}
        options = json.dumps({**local, "model": settings.model or None, "use": self.order.use})
        offer = {"model": source.name, "order": asdict(self.order), "num_local": self.num_local}
        workers = WorkerSettings(
            [f"{OWN_REPLICAS}{index}" for index in range(self.num_local)],
            service="batch",
            device=settings.device,
            command=[*AGENT_COMMAND, options],
            needs_all=False,
            offer={**offer, "has_bare_weights": bool(settings.model)},
        )
        if invitation := self._invite():
            workers = invitation.extend(workers, invitation.model_offer(source.name))
        async with open_workers(workers, self._tell) as agents:
            await BatchKeeper(agents, replicas, load, self._tell, self._ray is None).keep()

    async def watch(self, replicas: Replicas) -> None:
        """Pass on requests to stop and Ray's reports, and log how many agents a split needs."""
        num_stages = 0
        while not self.run.is_interrupted:
            await asyncio.sleep(TICK_S)
            self.run.poll_requests()
            if num_stages != (num_stages := self._num_stages()):
                self.run.log(events.Demand(replicas=num_stages))
            if self._ray and (failure := self._ray.check(bool(self._working))):
                raise JobError(failure)
        replicas.inbox.put(KeyboardInterrupt())

    def _tell(self, name: str, state: str, reason: str) -> None:
        self.run.log(events.Agent(member=name, state=state, reason=reason))
        if state == "ready" or (state == "joined" and self._num_stages()):
            self._working[name] = ["predicts"]
            self.run.log(
                events.Roles(roles={**self._working}, text=f"{name} computes rows", reasons=[])
            )
        else:
            self._working.pop(name, None)
        print_change(name, state, reason)

    def _invite(self) -> Invitation | None:
        """Let other machines join until the job ends, if the user has asked for that."""
        settings = self.settings
        if not settings.is_open:
            return None
        source = settings.sent_source(self.source)
        ships = bool(source.job and can_ship(source.job))
        terms = InvitationSettings(settings.listen or "*:0", settings.invite, ships, settings.keys)
        invitation = self.stack.enter_context(open_invitation(source, settings.step, terms, _show))
        invitation = replace(invitation, state="the model and the rows to compute")
        if settings.engine != "ray":
            return invitation
        job = self._ray_job(source.root, ships)
        self._ray = self._ray_workers(job)
        return replace(invitation, listen=job.listen, on_open=lambda *_: None, ray=self._ray)

    def _ray_job(self, root: str, ships: bool) -> Job:
        """Describe the agents in the form that Ray's placer reads."""
        settings = self.settings
        address, devices = settings.ray_address or "auto", settings.ray_devices or None
        values = {
            "name": "predict",
            "root": root,
            "script": {"path": ".", "digest": ""},
            "engine": {"kind": "ray", "address": address, "devices": devices},
            "agents": {"local": settings.agents or "auto", "ship": ships},
        }
        job = resolve_ray_job(
            parse_job(values | ({"listen": settings.listen} if settings.listen else {}))
        )
        agents = job.agents.model_copy(update={"memory": settings.placement.memory_bytes})
        return job.model_copy(update={"agents": agents})

    def _ray_workers(self, job: Job) -> RayWorkers:
        folder = self.run.folder / "ray"
        folder.mkdir(exist_ok=True)
        Path(folder, "job.yaml").write_text(dump_job(job), "utf-8")
        self.stack.callback((folder / OWN_KEY_FILE).unlink, missing_ok=True)
        return RayWorkers(folder, self.run.log, offers_project=False)
