"""Keeps the roles of the agents up to date with those that are connected."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence

from coterie.cluster.workers.connected import Workers
from coterie.model_split import StageMachine
from coterie.runs.log import events
from coterie.split.planning.plan import NotEnoughMemory
from coterie.split.planning.role_reasons import describe_roles, explain_roles, roles_by_agent
from coterie.split.planning.roles import OnlineWork, Roles, plan_roles

POLL_S = 0.05


class RoleAssignments:
    """Plans again whenever the usable agents change, and logs each new set of roles."""

    def __init__(self, work: OnlineWork, workers: Workers, log: events.Log) -> None:
        self.work = work
        self._workers = workers
        self._log = log
        self._lock = threading.Lock()  # The learner's placement plans in another thread.
        self._latest: Roles | None = None
        self._result: tuple[list[str], Roles | NotEnoughMemory] | None = None  # for these agents
        self._logged: object = None
        self._waiting_since_s: float | None = None

    def plan(self, machines: Sequence[StageMachine]) -> Roles:
        """Return the roles for these machines, or raise NotEnoughMemory."""
        with self._lock:
            names = [each.name for each in machines]
            if self._result is None or self._result[0] != names:
                try:
                    self._latest = plan_roles(self.work, machines, self._latest)
                    self._result = names, self._latest
                except NotEnoughMemory as shortage:
                    self._result = names, shortage
            if isinstance(found := self._result[1], NotEnoughMemory):
                raise NotEnoughMemory(str(found))
            return found

    async def roles(self) -> Roles:
        """Return roles whose agents are all usable, and wait if the agents cannot hold any."""
        while True:
            names = [*self._workers.usable()]
            if (result := self._result) is None or result[0] != names:
                await asyncio.to_thread(self._try_plan, self._workers.machines())
            elif isinstance(found := result[1], Roles):
                self._report(found)
                return found
            else:
                self._report_shortage(found)
                await asyncio.sleep(POLL_S)

    def _try_plan(self, machines: Sequence[StageMachine]) -> Roles | None:
        try:
            return self.plan(machines)
        except NotEnoughMemory:
            return None

    def _report(self, roles: Roles) -> None:
        if self._waiting_since_s is not None:
            seconds = time.monotonic() - self._waiting_since_s
            self._waiting_since_s = None
            text = "The agents can hold all roles again."
            self._log(events.Waiting(members=[], over=True, seconds=seconds, text=text))
        if (by_agent := roles_by_agent(roles)) != self._logged:
            self._logged, reasons = by_agent, explain_roles(self.work, roles)
            self._log(events.Roles(roles=by_agent, text=describe_roles(roles), reasons=reasons))

    def _report_shortage(self, shortage: NotEnoughMemory) -> None:
        # Before the first plan, the learner's placement reports the shortage.
        if self._latest is not None and self._waiting_since_s is None:
            absent = self._workers.absent()
            self._waiting_since_s = time.monotonic()
            text = " ".join(["Training is waiting for an agent.", *absent.values(), str(shortage)])
            self._log(events.Waiting(members=[*absent], over=False, text=text))
