"""The coordinator's view of the agents that run its replicas or stages.

Nothing here makes a working agent wait. A newcomer becomes usable once it has been measured in the
background, and an agent that fails is set aside for a while.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from coterie.cluster.back_off import MAX_WAIT_S, BackOff
from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.transport.fetch.files import Offers
from coterie.cluster.workers.concurrency import cancel, run_all
from coterie.cluster.workers.remote_agent import RemoteAgent as RemoteAgent
from coterie.cluster.workers.remote_agent import StageFailed as StageFailed
from coterie.cluster.workers.reports import AgentReport, describe_machine
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import CREATE
from coterie.model_split import StageMachine

if TYPE_CHECKING:
    from coterie.cluster.workers.worker import Services, StageContext

MAX_NAMED_LOSSES = 4
OnChange = Callable[[str, str, str], object]  # gets an agent's name, its state and the reason
Result = TypeVar("Result")


def only_losses(on_change: OnChange) -> OnChange:
    """Pass on only departures, for a caller that reports an agent once it has loaded the model."""
    return lambda name, state, reason: state in ("lost", "left") and on_change(name, state, reason)


def in_process_agent(
    name: str, services: Services, context: StageContext | None = None
) -> RemoteAgent:
    """Create an agent that computes in a thread of this process."""
    from coterie.cluster.workers.measure import AgentService
    from coterie.cluster.workers.worker import StageContext, StageWorker

    offers = Offers()
    thread = ThreadPoolExecutor(1)
    context = replace(
        context or StageContext(),
        fetch=lambda service, block: thread.submit(offers.respond, name, block),
    )
    worker = StageWorker({"agent": AgentService, **services}, context)
    return RemoteAgent(name, worker.respond, offers=offers)


class Workers:
    """The connected agents. `changed` is set when a plan may be outdated, and its reader clears it.

    `service` is created on each agent before it is measured, so that its imports are counted. A
    caller that needs other measurements assigns `measure_device`.
    """

    def __init__(self, service: str = "agent", on_change: OnChange = lambda *_: None) -> None:
        self.agents: dict[str, RemoteAgent] = {}
        self.changed = asyncio.Event()
        self.endpoint = ""  # where other machines join
        self.routes = Routes(self.changed.set)
        self.measure_device: Callable[[RemoteAgent], Awaitable[None]] = self._measure_device
        self.send_goodbye: Callable[[str], object] = lambda name: None
        self._service = service
        self._on_change = on_change
        self._described: dict[str, StageMachine] = {}
        self._reports: dict[str, AgentReport] = {}
        self._measured: dict[str, RemoteAgent] = {}  # the last connection that was usable
        self._new: set[RemoteAgent] = set()  # whose measurement has not begun
        self._failures: dict[RemoteAgent, StageFailed] = {}  # of those that are set aside
        self._back_offs = defaultdict[str, BackOff](BackOff)
        self._losses: dict[asyncio.Future[str], Collection[RemoteAgent]] = {}  # that are awaited
        self._measuring: set[asyncio.Task[None]] = set()
        self._tasks: set[asyncio.Task[Any]] = set()

    def add(self, agent: RemoteAgent, machine: StageMachine | None = None) -> None:
        """Add an agent. If its `machine` is given, it is not measured."""
        self.remove(agent.name)
        self.agents[agent.name], earlier = agent, self._measured.get(agent.name)
        if machine is not None:
            self._described[agent.name] = machine
            self._measured[agent.name] = agent
        elif earlier and agent.is_local:  # It restarts as it was.
            self._measured[agent.name] = agent
        else:
            self._new.add(agent)
            if earlier and agent.process and agent.process == earlier.process:
                # It can work at once, while its links are measured again.
                self._measured[agent.name], agent.link = agent, earlier.link
        self.changed.set()

    def remove(self, name: str) -> None:
        """Remove an agent, whose calls then raise `CallLost`."""
        if (agent := self.agents.pop(name, None)) is None:
            return
        agent.is_lost = True
        self._new.discard(agent)
        self._failures.pop(agent, None)
        self.routes.forget(agent)
        for loss, agents in self._losses.items():
            if agent in agents and not loss.done():
                loss.set_result(name)
        self.changed.set()

    def note_leaving(self, name: str) -> None:
        """Record that an agent asks to leave. The caller has to `dismiss` it."""
        if (agent := self.agents.get(name)) and not agent.is_leaving:
            agent.is_leaving = True
            self.changed.set()

    @property
    def leaving(self) -> list[RemoteAgent]:
        """The agents that wait to be dismissed."""
        return [agent for agent in self.agents.values() if agent.is_leaving]

    def has_left(self, name: str) -> bool:
        """Return whether the last usable agent of this name has asked to leave."""
        return name in self._measured and self._measured[name].is_leaving

    def dismiss(self, agents: Iterable[RemoteAgent]) -> None:
        """Let agents leave, unless they have been lost in the meantime."""
        for agent in [each for each in agents if not each.is_lost]:
            self.remove(agent.name)
            self.send_goodbye(agent.name)
            self._on_change(agent.name, "left", LeaveRequest.REASON)

    def offered_block(self, name: str, block: bytes) -> bytes:
        """Return a block of weights, or raise FetchError unless it is offered to this agent."""
        agent = self.agents.get(name)
        return (agent.offers if agent else Offers()).respond(name, block)

    async def wait_for(self, num: int) -> None:
        """Wait until at least this many agents are connected."""
        while len(self.agents) < num:
            self.changed.clear()
            await self.changed.wait()

    def start(self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run a coroutine in the background, until `close` is called."""
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """End the work in the background."""
        await cancel(self._tasks)

    # -- measuring --------------------------------------------------------------------------------

    def usable(self) -> dict[str, RemoteAgent]:
        """Return the agents that a plan may use now, and start to measure the new ones."""
        if self._new:
            new = sorted(self._new, key=lambda each: each.name)
            self._new = set()
            self._measuring.add(task := self.start(self._measure(new)))
            task.add_done_callback(self._measuring.discard)
        return {
            name: agent
            for name, agent in sorted(self.agents.items())
            if self._measured.get(name) is agent and agent not in self._failures
        }

    def machines(self) -> list[StageMachine]:
        """Describe the usable agents."""
        usable = self.usable()
        present = [name for name in self.agents if name in self._measured]
        machines = []
        for name, agent in usable.items():
            machine = self._described.get(name) or describe_machine(name, self._reports, present)
            if link := agent.link:
                latency_s = link.round_trip_s / 2
                bytes_per_s = link.bytes_per_s
                machine = replace(machine, latency_s=latency_s, link_bytes_per_s=bytes_per_s)
            direct_links = self.routes.direct_links(agent, usable.values())
            machines.append(replace(machine, direct_links=direct_links))
        return machines

    async def measure(self) -> None:
        """Wait until the connected agents are measured. Raise StageFailed if a local one fails."""
        self.usable()
        await asyncio.gather(*map(asyncio.shield, self._measuring))
        for agent, failure in self._failures.items():
            if agent.is_local:
                raise failure

    def shares_device(self, agent: RemoteAgent, others: Iterable[RemoteAgent]) -> bool:
        """Return whether an agent takes its memory from the same device as one of the others."""
        devices = {name: report.device for name, report in self._reports.items()}
        return devices.get(agent.name, "") in (devices.get(each.name) for each in others)

    async def _measure(self, agents: Sequence[RemoteAgent]) -> None:
        """Measure agents that have arrived together. They run at once, as they may share cores."""
        unknown = [each for each in agents if self._measured.get(each.name) is not each]
        await self._on_each(unknown, lambda agent: agent.call(f"{self._service}.{CREATE}"))
        await self._on_each(unknown, self.measure_device)
        await self._on_each([each for each in agents if not each.is_local], self.routes.measure)
        self._measured.update((each.name, each) for each in agents if self._is_well(each))
        self.changed.set()

    def _is_well(self, agent: RemoteAgent) -> bool:
        return not agent.is_lost and agent not in self._failures

    async def _on_each(
        self, agents: Iterable[RemoteAgent], run: Callable[[RemoteAgent], Awaitable[object]]
    ) -> None:
        async def run_or_set_aside(agent: RemoteAgent) -> None:
            try:
                await run(agent)
            except StageFailed as failure:
                self.set_aside(failure)
            except CallLost:
                if not agent.is_lost:
                    self.set_aside(StageFailed(agent.name, "It could not be measured."))

        await asyncio.gather(*map(run_or_set_aside, filter(self._is_well, agents)))

    async def _measure_device(self, agent: RemoteAgent) -> None:
        report = AgentReport(**(await agent.call("agent.measure")).values)
        earlier = self._reports.get(agent.name)
        if earlier and earlier.device == report.device:  # It may still hold its shard.
            used_bytes = min(report.used_bytes, earlier.used_bytes)
            free_bytes = report.free_bytes + report.used_bytes - used_bytes
            report = replace(report, used_bytes=used_bytes, free_bytes=free_bytes)
        self._reports[agent.name] = report

    # -- failures ---------------------------------------------------------------------------------

    def set_aside(self, failure: StageFailed) -> None:
        """Plan without an agent that has failed, tell it why, and try it again later."""
        self.changed.set()
        if (agent := self.agents.get(failure.name)) is None or agent in self._failures:
            return
        now_s = asyncio.get_running_loop().time()
        back_off = self._back_offs[agent.name]
        self._failures[agent] = failure
        pause_s = back_off.add_failure(now_s, failure.reason, is_lasting=True)
        # The next attempt may fail only after a long download, which must not count as work.
        back_off.working_since_s = now_s + pause_s + MAX_WAIT_S
        text = f"{failure.reason.rstrip('.')}. It is set aside, and tried again in {pause_s:g} s."
        self._on_change(agent.name, "lost", text)
        self.tell(agent, f"{agent.name} failed: {text}")
        self.start(self._try_again(agent, pause_s))

    async def _try_again(self, agent: RemoteAgent, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        if self._failures.pop(agent, None):
            if self._measured.get(agent.name) is not agent:
                self._new.add(agent)
            self._on_change(agent.name, "returned", "it is tried again")
            self.changed.set()

    def tell(self, agent: RemoteAgent, text: str) -> None:
        """Print a line on the terminal of a joined agent."""
        if not agent.is_local:
            self.send_soon(agent.call_link("tell", text=text))

    def send_soon(self, call: Awaitable[object]) -> None:
        """Make a call in the background, whose failure does not matter."""

        async def run() -> None:
            with suppress(CallLost, StageFailed):
                await call

        self.start(run())

    def absent(self) -> dict[str, str]:
        """Return a sentence for each agent that is set aside, or was usable and has been lost."""
        lost = [name for name in self._measured if name not in self.agents][-MAX_NAMED_LOSSES:]
        return {n: f"{n} {'has left' if self.has_left(n) else 'was lost'}." for n in lost} | {
            agent.name: f"{agent.name} is set aside: {failure.reason.rstrip('.')}."
            for agent, failure in self._failures.items()
        }

    async def prepare(
        self, work: Mapping[RemoteAgent, Awaitable[object]], working: Collection[RemoteAgent]
    ) -> None:
        """Let agents prepare for a new plan, while the `working` ones carry on with the old one.

        Raises:
            CallLost: As soon as any of these agents is lost, so that its layers can be replaced.
            StageFailed: For the agent to plan without. A working agent is spared if possible.
        """
        loss = asyncio.Future[str]()
        self._losses[loss] = [*work, *working]
        preparing = asyncio.ensure_future(run_all(work.values()))
        try:
            awaited: list[asyncio.Future[Any]] = [preparing, loss]
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if loss.done():
                raise CallLost(loss.result(), was_sent=False)
            preparing.result()
        except StageFailed as error:
            new = [agent.name for agent in work if agent not in working]
            if not new or error.name in new:
                raise
            reason = f"To work with it, {error.name} needs other layers. {error}"
            raise StageFailed(new[0], reason) from None
        finally:
            del self._losses[loss]
            await cancel([preparing])
