"""Reports the stages that a split model waits for, and limits that wait once the run is to stop."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import RemoteAgent, StageFailed, Workers
from coterie.rounds.coordinator.stalls import (
    BUSY_STOP_TIMEOUT_S,
    STOP_TIMEOUT_S,
    StallReporter,
    StopDeadline,
)
from coterie.runs.recorder import RunRecorder

ASK_INTERVAL_S = 5.0


class SplitStalls:
    """Asks the agents where they stand while no step ends."""

    def __init__(self, run: RunRecorder) -> None:
        self._run = run
        self._stalls = StallReporter(run.log)
        self._deadline = StopDeadline()
        self._places: dict[str, str] = {}  # of the agents that are running a command
        self._asking: dict[RemoteAgent, asyncio.Task[None]] = {}
        self._computing_s = -BUSY_STOP_TIMEOUT_S

    def check(self, workers: Workers, num_steps: int) -> bool:
        """Report a stall if that is due, and return whether a stopped run should give up."""
        now_s = time.monotonic()
        run = self._run
        stalls = self._stalls
        self._places = {name: self._places[name] for name in self._places.keys() & workers.agents}
        stalls.check(now_s, num_steps, lambda: self._places)
        self._asking = {agent: task for agent, task in self._asking.items() if not task.done()}
        if stalls.gap_s(now_s) > ASK_INTERVAL_S:
            for agent in {*workers.agents.values()} - self._asking.keys():
                self._asking[agent] = workers.start(self._ask(agent))
        if not run.is_interrupted:
            return False
        num_responses = sum(agent.num_responses for agent in workers.agents.values())
        is_busy = now_s < self._computing_s + STOP_TIMEOUT_S
        timeout_s = BUSY_STOP_TIMEOUT_S if is_busy else STOP_TIMEOUT_S
        has_passed = self._deadline.has_passed(
            now_s, num_responses, run.is_saving, stalls.usual_gap_s, timeout_s
        )
        if has_passed:
            run.warn(self._deadline.explain(self._places))
        return has_passed

    async def _ask(self, agent: RemoteAgent) -> None:
        self._places.setdefault(agent.name, "")  # It is awaited until it responds.
        with suppress(CallLost, StageFailed):
            (place, activity), _ = await agent.call_link("where")
            if place:
                self._places[agent.name] = str(place)
                self._computing_s = time.monotonic() if activity else self._computing_s
            else:
                self._places.pop(agent.name, None)
        await asyncio.sleep(ASK_INTERVAL_S)
