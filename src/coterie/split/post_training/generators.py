"""Leases prompts to the generators that are alive, and collects their responses.

A prompt is finished once, by the first generator that returns all of its responses. If its
generator is lost or late, it is issued again with the same seeds.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.concurrency import cancel
from coterie.cluster.workers.connected import RemoteAgent, StageFailed
from coterie.errors import TrainingError
from coterie.llm.post_training.episodes import Episode
from coterie.runs.log import events
from coterie.split.planning.deal_prompts import OpenPrompt, Outlook, Worker
from coterie.split.planning.roles import MAX_SEQUENCES, Roles
from coterie.split.post_training.remote_generator import SPEED_WEIGHT, RemoteGenerator
from coterie.split.post_training.role_assignments import POLL_S, RoleAssignments
from coterie.split.training.feed import FeedContext

MAX_LOSSES, MAX_FAILURES = 10, 2  # of one prompt, which may itself be the cause


class GeneratorSteps(NamedTuple):
    """How a generator gets the model, and how it finishes some responses."""

    provide: Callable[[RemoteAgent], Awaitable[Mapping[str, Any]]]  # returns the values for `load`
    respond: Callable[[RemoteGenerator, Sequence[Episode]], Awaitable[None]]


@dataclass(eq=False)
class Lease:
    """The responses to a prompt, or to a few held-out ones. Versions count the learner's steps."""

    start: Callable[[], list[Episode]]
    due: int  # the version at which they are needed
    min_version: int
    result: asyncio.Future[list[Episode]] = field(default_factory=asyncio.Future)
    generator: str = ""  # that has finished them
    num_losses: int = 0
    num_failures: int = 0


@dataclass(eq=False)
class _Work:
    leases: Sequence[Lease]
    began_s: float
    ends_s: float
    task: asyncio.Task[None] = field(init=False)


class Generators:
    """The generators of a run. `run` works until it is cancelled, or raises the run's error."""

    def __init__(
        self,
        context: FeedContext,
        assignments: RoleAssignments,
        steps: GeneratorSteps,
        is_exact: bool,
    ) -> None:
        self._workers = context.workers
        self._log = context.log
        self._assignments = assignments
        (self._provide, self._respond) = steps
        self._is_exact = is_exact
        self.leases: list[Lease] = []  # that are open, in the order of their use
        self.awaited: Sequence[Lease] = ()  # by the learner
        self._adapter: tuple[int, Tensor] = -1, torch.empty(0)
        self._generators: dict[RemoteAgent, RemoteGenerator] = {}
        self._keepers: dict[RemoteAgent, asyncio.Task[None]] = {}
        self._work: dict[RemoteGenerator, _Work] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: BaseException | None = None
        self._learn_s: float | None = None
        self._learning_since_s: float | None = None
        self.changed = asyncio.Event()

    def begin_learning(self) -> None:
        """Note that the learner has the responses of its next step."""
        self.awaited, self._learning_since_s = (), time.monotonic()

    def publish(self, version: int, vector: Tensor) -> None:
        """Offer a new adapter. A generator that is still receiving an older one may skip it."""
        if self._learning_since_s is not None:
            seconds = time.monotonic() - self._learning_since_s
            self._learning_since_s = None
            earlier_s = self._learn_s or seconds
            self._learn_s = earlier_s + SPEED_WEIGHT * (seconds - earlier_s)
        self._adapter = version, vector
        self.changed.set()

    async def run(self) -> None:
        """Keep the generators loaded, up to date and busy."""
        try:
            while self._failure is None:
                roles = await self._assignments.roles()
                self.changed.clear()
                self._follow(roles)
                self._deal(roles)
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self.changed.wait()
            raise self._failure
        finally:
            await cancel(self._tasks)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def on_done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._failure = self._failure or (None if task.cancelled() else task.exception())
            self.changed.set()

        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(on_done)
        return task

    # -- loading and updating ---------------------------------------------------------------------

    def _follow(self, roles: Roles) -> None:
        wanted = {a: n for n, a in self._workers.usable().items() if n in roles.generators}
        for agent in self._generators.keys() - wanted.keys():
            self._keepers.pop(agent).cancel()
            if work := self._work.get(self._generators.pop(agent)):
                work.task.cancel()
            self._workers.send_soon(agent.call("generator.unload"))
        for agent, name in wanted.items():
            planned = roles.generators[name]
            each = self._generators.setdefault(
                agent, RemoteGenerator(agent, planned, planned.group_s)
            )
            is_free = agent not in self._keepers or self._keepers[agent].done()
            if is_free and (not each.is_loaded or each.version < self._adapter[0]):
                self._keepers[agent] = self._start(self._update(each))

    async def _update(self, generator: RemoteGenerator) -> None:
        agent = generator.agent
        (version, vector) = self._adapter
        try:
            if not generator.is_loaded:
                await generator.load(await self._provide(agent))
                self._log(events.Agent(member=agent.name, state="ready", reason="as a generator"))
            else:  # The loss corrects for the rounding, as it does for the lag.
                is_rounded = not (agent.is_local or self._is_exact)
                await generator.send_adapter(version, vector.bfloat16() if is_rounded else vector)
        except CallLost:
            await asyncio.sleep(POLL_S)  # The agent is about to be removed.
        except StageFailed as failure:
            self._set_aside(generator, failure)

    def _set_aside(self, generator: RemoteGenerator, failure: StageFailed) -> None:
        if generator.agent.is_local:
            raise _as_error(failure)
        generator.is_loaded = False
        generator.version = -1
        self._workers.set_aside(failure)

    # -- generating -------------------------------------------------------------------------------

    def _deal(self, roles: Roles) -> None:
        self.leases = [each for each in self.leases if not each.result.done()]
        for work in self._work.values():
            if all(each.result.done() for each in work.leases) and not work.task.cancelling():
                work.task.cancel()
        ready = {g.agent.name: g for g in self._generators.values() if g.version >= 0}
        fastest = sorted(ready, key=lambda name: ready[name].group_s)
        primary = roles.primary if roles.primary in ready else next(iter(fastest), "")
        for name in sorted(fastest, key=lambda name: name == primary):
            generator = ready[name]
            # A local agent has the newest adapter in a moment, so it has no reason to lag.
            is_updating = generator.agent.is_local and generator.version < self._adapter[0]
            if generator not in self._work and not is_updating:
                outlook = self._outlook(roles, [*ready.values()], primary)
                [worker] = (each for each in outlook.workers if each.name == name)
                if leases := [self.leases[key] for key in outlook.deal(worker)]:
                    now_s = time.monotonic()
                    work = _Work(leases, now_s, now_s + len(leases) * generator.group_s)
                    self._work[generator], work.task = work, self._start(self._run(generator, work))
                    work.task.add_done_callback(partial(self._end_work, generator))

    def _end_work(self, generator: RemoteGenerator, task: asyncio.Task[None]) -> None:
        del self._work[generator]

    def _outlook(self, roles: Roles, ready: Sequence[RemoteGenerator], primary: str) -> Outlook:
        now_s = time.monotonic()
        ends_in_s = dict[Lease, float]()
        busy_s = {}
        for generator, work in self._work.items():
            busy_s[generator] = max(POLL_S, work.ends_s - now_s)
            for lease in work.leases:
                ends_in_s[lease] = min(ends_in_s.get(lease, math.inf), work.ends_s - now_s, key=abs)
        awaited = {*self.awaited}
        (learners, teachers) = roles.places
        prompts = [
            OpenPrompt(key, each.due, each.min_version, each in awaited, ends_in_s.get(each))
            for key, each in enumerate(self.leases)
        ]
        most = max(1, MAX_SEQUENCES // self._assignments.work.group_size)
        workers = [
            Worker(g.agent.name, g.version, g.group_s, most, busy_s.get(g, 0)) for g in ready
        ]
        learn_s = self._learn_s or roles.learn_s
        since_s = self._learning_since_s
        is_scoring = bool(awaited and teachers) and all(each.result.done() for each in awaited)
        return Outlook(
            prompts,
            workers,
            primary,
            is_shared=primary in learners,
            version=self._adapter[0] + (since_s is not None),
            learn_s=learn_s,
            learning_s=0.0 if since_s is None else max(0.0, since_s + learn_s - now_s),
            is_idle=is_scoring and primary not in teachers,
        )

    async def _run(self, generator: RemoteGenerator, work: _Work) -> None:
        groups = [lease.start() for lease in work.leases]
        try:
            await self._respond(generator, [*itertools.chain(*groups)])
        except asyncio.CancelledError:
            seconds = time.monotonic() - work.began_s
            generator.group_s = max(generator.group_s, seconds / len(groups))
            self._workers.send_soon(generator.cancel())
            raise
        except (CallLost, StageFailed) as error:
            self._count(work.leases, error)
            if isinstance(error, StageFailed):
                self._set_aside(generator, error)
            generator.version = -1
            return
        generator.add_time((time.monotonic() - work.began_s) / len(groups))
        for lease, episodes in zip(work.leases, groups, strict=True):
            if not lease.result.done():
                lease.generator = generator.agent.name
                lease.result.set_result(episodes)

    def _count(self, leases: Sequence[Lease], error: CallLost | StageFailed) -> None:
        for lease in leases:
            lease.num_losses += 1
            lease.num_failures += isinstance(error, StageFailed)
            if lease.num_failures >= MAX_FAILURES and isinstance(error, StageFailed):
                raise _as_error(error)
            if lease.num_losses >= MAX_LOSSES:
                raise TrainingError(
                    f"Generators were lost {MAX_LOSSES} times while they responded to "
                    f"{lease.start()[0].prompt.place}. If they run out of memory, lower --memory."
                )


def _as_error(failure: StageFailed) -> TrainingError:
    remedy = " Lower --max-new-tokens or --memory, or add a machine." * failure.is_out_of_memory
    return TrainingError(f"Generation failed on {failure}{remedy}")
