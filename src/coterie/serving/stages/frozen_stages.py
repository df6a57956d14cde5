"""Notices a stage that has stopped working, long before its connection is given up.

The verdict only affects health checks and routing, so it can be quick and can be withdrawn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import RemoteAgent, StageFailed, Workers

CHECK_S = 1.0
# Time is counted in checks, so a pause of the server itself does not count as silence.
MAX_SILENT_CHECKS = 4
MAX_BLOCKED_CHECKS = 30  # A command that uses no CPU may be waiting for a GPU or a disk.


@dataclass
class _Probe:
    """Asks one agent what it is doing, with at most one open question."""

    agent: RemoteAgent
    _num_responses: int = 0
    _num_silent: int = 0
    _num_blocked: int = 0
    _is_asking: bool = False

    def check(self, workers: Workers) -> None:
        agent = self.agent
        if agent.num_responses != self._num_responses:
            self._num_responses = agent.num_responses
            self._num_silent = self._num_blocked = 0
        elif self._is_asking:
            self._num_silent += 1
        else:
            self._is_asking = True
            workers.start(self._ask())
        is_silent = self._num_silent >= MAX_SILENT_CHECKS + agent.transfer_s / CHECK_S
        agent.is_frozen = is_silent or self._num_blocked >= MAX_BLOCKED_CHECKS

    async def _ask(self) -> None:
        with suppress(CallLost, StageFailed):
            (place, activity), _ = await self.agent.call_link("where")
            self._num_blocked = self._num_blocked + 1 if place and not activity else 0
        self._num_silent = 0
        self._is_asking = False


async def watch_stages(workers: Workers, on_check: Callable[[], object]) -> None:
    """Update `is_frozen` of each agent and then call `on_check`, until this task is cancelled."""
    probes: dict[RemoteAgent, _Probe] = {}
    while True:
        await asyncio.sleep(CHECK_S)
        probes = {agent: probes.get(agent) or _Probe(agent) for agent in workers.agents.values()}
        for probe in probes.values():
            probe.check(workers)
        on_check()
