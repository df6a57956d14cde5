"""Runs commands on a sequence of agents, and gives each one the output of the one before.

Consecutive joined agents get their commands at once. Each output then has a ticket, under which it
travels straight to the command that awaits it. The coordinator still decides what runs and knows
what is in flight, but its round trips are off the critical path.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from coterie.cluster.workers.concurrency import cancel
from coterie.cluster.workers.remote_agent import RemoteAgent
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import Message, Tickets

_TICKETS = itertools.count(1)


@dataclass(frozen=True)
class Hop:
    """One command of a chain.

    `call` sends it with the previous output if the coordinator has that, and with any tickets.
    `admit` is awaited first, and holds back the later commands too.
    """

    agent: RemoteAgent
    call: Callable[[Message, Tickets | None], Awaitable[Message]]
    admit: Callable[[], Awaitable[object]] | None = None


async def run_chain(routes: Routes, hops: Sequence[Hop], first: Message) -> list[Message]:
    """Return all responses. Only the last one is sure to have its tensors."""
    responses = list[Message]()
    previous = first
    for is_local, group in itertools.groupby(hops, lambda hop: hop.agent.is_local):
        run = list(group)
        if not is_local and len({hop.agent for hop in run}) > 1:
            *earlier, previous = await _run_joined(routes, run, previous)
            responses += [*earlier, Message(previous.values)]
            continue
        for hop in run:
            if hop.admit:
                await hop.admit()
            previous = await hop.call(previous, None)
            responses.append(Message(previous.values))
    return [*responses[:-1], previous]


async def _run_joined(routes: Routes, hops: Sequence[Hop], first: Message) -> list[Message]:
    outcome = asyncio.Future[list[Message]]()
    tasks = list[asyncio.Task[Any]]()
    responses: dict[int, Message] = {}

    def start(work: Coroutine[Any, Any, Any]) -> None:
        tasks.append(task := asyncio.create_task(work))
        task.add_done_callback(pass_on_failure)

    def pass_on_failure(task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and (error := task.exception()) and not outcome.done():
            outcome.set_exception(error)

    async def call(n: int, source: int, target: int) -> None:
        tickets = Tickets(source, target, min(hops[n].agent.open_tickets))
        responses[n] = await hops[n].call(Message() if n else first, tickets)
        # Chains thus end in the order of their commands. No acknowledgement is awaited.
        if len(responses) == len(hops) and not outcome.done():
            outcome.set_result([responses[each] for each in range(len(hops))])

    async def issue(tickets: Sequence[int]) -> None:
        for n, hop in enumerate(hops):
            if hop.admit:
                await hop.admit()
            start(call(n, tickets[n], tickets[n + 1]))
            if tickets[n + 1]:
                start(routes.hand_over(hop.agent, hops[n + 1].agent, tickets[n + 1]))

    with _open_tickets([hop.agent for hop in hops]) as tickets:
        start(issue([0, *tickets, 0]))
        try:
            return await outcome
        except BaseException:
            await cancel(tasks)
            raise


@contextmanager
def _open_tickets(agents: Sequence[RemoteAgent]) -> Iterator[list[int]]:
    """Yield a ticket for each output but the last. Agents keep nothing older than these."""
    tickets = [next(_TICKETS) for _ in agents[1:]]
    for agent in agents:
        agent.open_tickets.update(tickets)
    try:
        yield tickets
    finally:
        for agent in agents:
            agent.open_tickets.difference_update(tickets)
