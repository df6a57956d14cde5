"""Gives a batch job its agents: local processes, machines that join, or the nodes of Ray."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from coterie.config.job import Job, dump_job, parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.engines.ray.cluster_probe import resolve_ray_job
from coterie.engines.ray.remote_agents import RayAgents
from coterie.errors import JobError
from coterie.launch.display.invite_codes import CodePrinter
from coterie.launch.inference import on_agents
from coterie.launch.inference.batch_settings import BatchSettings
from coterie.launch.jobs.open_job import can_ship
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.memory_limit import agent_memory_bytes
from coterie.machine.network.interfaces import reachable_endpoint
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
from coterie.stages.open_pool import PoolSettings, open_pool
from coterie.stages.pool import RemoteAgent
from coterie.stages.transfer import send_files
from coterie.stages.wire import Message
from coterie.transport.control.admission import OWN_KEY_FILE
from coterie.transport.control.key_files import read_key_files
from coterie.transport.control.keys import JoinKey
from coterie.transport.pairing.inviter import Inviter
from coterie.transport.pairing.server import PairingServer

AGENT_COMMAND = module_command("coterie.launch.inference.batch_agent")
OWN_REPLICAS = "replica-"


def _show(_: object, lines: Any) -> None:
    print(*map(printable_lines, lines), sep="\n", file=sys.stderr, flush=True)


@dataclass
class BatchMachines:
    """The agents of one job. `stack` ends what they need, such as the invitation."""

    source: Source
    settings: BatchSettings
    order: Order
    run: RunRecorder
    stack: ExitStack
    _ray: RayAgents | None = None
    _working: dict[str, list[str]] = field(default_factory=dict)
    _num_stages: Callable[[], int] = int

    @cached_property
    def num_local(self) -> int:
        settings = self.settings
        if settings.engine == "ray":
            return 0
        num_stages = 1 if settings.is_open else settings.placement.num_local
        num_gpus = 0 if settings.device else len(visible_gpus())
        return max(num_stages, num_gpus) if settings.agents is None else settings.agents

    def needs_split(self) -> bool:
        """Check whether the user asks for stages, or a language model fits no local agent."""
        source, bits = self.source, self.order.bits
        if self.settings.asks_for_split:
            return True
        is_run = isinstance(source.spec, LanguageModelSpec)
        memory_bytes = agent_memory_bytes(None, num_copies := max(1, self.num_local))
        # No format grows more than from 4 to 32 bits, and the exact test has to import torch.
        most_bytes = 8 * sum(each.stat().st_size for each in source.path.glob("*.safetensors"))
        if not self.order.generates or not (is_run or 2 * most_bytes > memory_bytes):
            return False
        from coterie.serving.loading.pretrained import is_causal_source
        from coterie.serving.stages.generation_weights import fits_one_process

        if not is_causal_source(source):
            return False
        if bits:
            return not on_agents.fits_here(source, bits, self.settings.device, num_copies)
        return not fits_one_process(source, memory_bytes)

    @contextmanager
    def split_model(self) -> Iterator[Any]:
        """Yield a language model whose layers are on the agents."""
        from coterie.serving.batch.responder import MAX_RUNNING
        from coterie.serving.stages.generation_service import GenerationService

        placement = replace(self.settings.placement, agents=self.num_local)
        pool = self._opened(on_agents.pool_settings(placement, self.source), sends_model=False)
        service = GenerationService(self.source, placement.step, self.order.use, MAX_RUNNING)
        split = replace(
            on_agents.split_settings(placement, self.source),
            can_grow=self.settings.is_open,
            on_change=self._tell,
            on_plan=lambda plan: _show(None, plan.reasons),
        )
        with service.running(partial(open_pool, pool, self._tell), split) as keeper:
            self._num_stages = lambda: keeper.capacity().num_stages
            yield service.model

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
        pool = PoolSettings(
            [f"{OWN_REPLICAS}{index}" for index in range(self.num_local)],
            service="batch",
            device=settings.device,
            command=[*AGENT_COMMAND, options],
            needs_all=False,
            offer={**offer, "has_bare_weights": bool(settings.model)},
        )
        async with open_pool(self._opened(pool, sends_model=True), self._tell) as agents:
            await BatchKeeper(agents, replicas, load, self._tell, self._ray is None).keep()

    async def watch(self, replicas: Replicas) -> None:
        """Pass on requests to stop and Ray's reports, and log how many agents a split needs."""
        num_stages = 0
        while not self.run.is_interrupted:
            await asyncio.sleep(TICK_S)
            self.run.poll_requests()
            if num_stages != (num_stages := self._num_stages()):
                self.run.log(events.Demand(replicas=num_stages))
            for ended in self._ray.reap(time.monotonic(), 0.0) if self._ray else ():
                if ended.start_failure and not self._working:
                    raise JobError(ended.start_failure)
            if self._ray and self._ray.startup_error:
                raise JobError(self._ray.startup_error)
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
        if reason or not name.startswith((OWN_REPLICAS, on_agents.OWN_AGENTS)):
            _show(None, [f"{name} {state}{reason and f': {reason}'}"])

    def _opened(self, pool: PoolSettings, sends_model: bool) -> PoolSettings:
        """Let other machines join the pool, if the user has asked for that."""
        settings = self.settings
        if not settings.is_open:
            return pool
        source = settings.sent_source(self.source)
        ships = bool(source.job and can_ship(source.job))
        server = self.stack.enter_context(closing(PairingServer())) if settings.invite else None
        listen, on_open = settings.listen or "*:0", partial(self._invite, server, ships)
        if settings.engine == "ray":
            job = self._ray_job(source.root, ships)
            listen, on_open = job.listen, partial(self._start_ray, job)
        invitation = Invitation(
            listen, source, settings.step, ships, on_open, tell=partial(_show, None)
        )
        invitation = replace(invitation, state="the model and the rows to compute")
        if settings.keys:
            invitation = replace(invitation, keys=read_key_files(settings.keys)[0])
        return invitation.extend(pool, invitation.model_offer(source.name) if sends_model else None)

    def _invite(
        self, server: PairingServer | None, ships: bool, endpoint: str, key: JoinKey
    ) -> None:
        at, keys = reachable_endpoint(endpoint), self.settings.keys
        words = ["coterie", "join", at, "--key", str(keys / "join.key") if keys else key.text()]
        lines = ["Machines can join with:", f"  {shlex.join(words + ['--accept-code'] * ships)}"]
        if server:
            printer = CodePrinter(_show, at, ships, lambda: lines)
            server.start(Inviter(key, printer.tell), at, printer.show)
        elif not self.settings.log_to:
            _show(None, lines)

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

    def _start_ray(self, job: Job, endpoint: str, key: JoinKey) -> None:
        (folder := self.run.folder / "ray").mkdir(exist_ok=True)
        Path(folder, "job.yaml").write_text(dump_job(job), "utf-8")
        key.write(folder / OWN_KEY_FILE)
        self.stack.callback((folder / OWN_KEY_FILE).unlink)
        ray = self.stack.enter_context(closing(RayAgents(folder, endpoint, self.run.log)))
        ray.start()
        self._ray = ray
