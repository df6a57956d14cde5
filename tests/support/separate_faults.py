"""Injects faults into separate tasks that train in one process."""

from types import SimpleNamespace

from coterie.cluster.transport.control.messages import WhoAreYou
from coterie.errors import JoinError
from coterie.launch.in_process.separate_tasks import SeparateTasksEngine
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.separate.coordinator.coordinator import SeparateCoordinator
from tests.support.resume_state import resume_state


class DeadCoordinator:
    """Loses everything that is sent to it."""

    def __init__(self):
        self.run = SimpleNamespace(is_done=False, outbox=Outbox())

    def __getattr__(self, name):
        return lambda *_: None


def unreachable(*_):
    raise JoinError("the store cannot be reached")


class FaultyEngine(SeparateTasksEngine):
    """`log` records events and checkpoints, from which a new coordinator is restored."""

    def __init__(self, job, agent_names, log, setups, compute_cost, resume, faults):
        super().__init__(job, agent_names, log, setups, compute_cost, resume)
        self._log = log
        changes = [(fault.at_s, self._begin, fault) for fault in faults]
        for fault in faults:
            if fault.recover_after_s is not None:
                changes.append((fault.at_s + fault.recover_after_s, self._end, fault))
        self._changes = sorted(changes, key=lambda change: change[0])

    def _step(self):
        while self._changes and self._changes[0][0] <= self.now_s:
            _, change, fault = self._changes.pop(0)
            change(fault)
        super()._step()

    def _begin(self, fault):
        if fault.kind == "store":
            self.update_store.publish = self.update_store.since = unreachable
        elif fault.kind == "kill":
            self._agents.pop(fault.member).run_loop.close()
            self.coordinator.handle_loss(fault.member, "killed", self.now_s)
        else:
            self._flush()
            self.coordinator = DeadCoordinator()

    def _end(self, fault):
        if fault.kind == "store":
            del self.update_store.publish, self.update_store.since
        elif fault.kind == "kill":
            self._add_agent(fault.member)
        else:
            saved = self._log.checkpoints
            resume = resume_state(saved[-1]) if saved else None
            num_agents, events = len(self._agent_names), list(self._log.events)
            self.coordinator = SeparateCoordinator(self.job, num_agents, resume, events)
            self._start_coordinator()
            for agent in self._agents.values():
                agent.inbox.append(WhoAreYou())
