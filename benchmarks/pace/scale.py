"""Measure how the coordinator's work grows with the hosts, in each phase of a simulated run.

Equal hosts need a second for a full batch. One is killed and returns, and then the coordinator is
restarted. Each size runs twice, because counting calls distorts the CPU time, which includes the
encoding of messages and events. If a count for each host stays the same at four times the hosts,
the phase is linear.
"""

from __future__ import annotations

import cProfile
import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.common.report import Row, make_parser, print_table
from coterie.cluster.transport.control import messages
from coterie.config.cluster import Cluster, ClusterLinks, LinkSpec, MachineSpec
from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import ClusterSimulation, MeasuredLinks
from coterie.rounds.coordinator.coordinator import BATCH_S
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

BATCH = 512  # `auto` leaves out the hosts that its first steps have no samples for.
SAMPLES_PER_HOST = 320  # in an epoch, whose whole order each simulated host stores
COUNTS = ("calls", "messages", "message_bytes", "group_bytes", "log_bytes", "relayed_bytes")
LEGEND = """
`group_bytes` are those of the announcements of a group. `message_bytes` are those of all other
messages of the coordinator. `relayed_bytes` are the most that one host passes on to others, divided
by the hosts like every count."""


class MeteredRun(ClusterSimulation):
    """A simulation that records what its coordinator does in each phase."""

    heartbeat_s = messages.HEARTBEAT_S

    def __init__(self, num_hosts: int, strategy: str = "auto", counts_calls: bool = True) -> None:
        num_train = num_hosts * SAMPLES_PER_HOST
        train = TensorDataset(torch.ones(1, 1).expand(num_train, 1), torch.zeros(num_train).long())
        task = Supervised("scale", partial(nn.Linear, 1, 2), train, TensorDataset(*train[:BATCH]))
        keys = {"name": "scale", "task": dict.fromkeys(("model", "train", "test"), "unused:part")}
        keys |= {"optimizer": "torch.optim:SGD", "batch": BATCH, "until": {"epochs": 25}}
        job = Job.model_validate(keys | {"strategy": strategy})
        host = MachineSpec(name="host", count=num_hosts, overhead_ms=150, per_sample_ms=850 / BATCH)
        links = ClusterLinks(default=LinkSpec(mbit_per_s=1000, latency_ms=0.1))
        cluster = Cluster(machines=[host], links=links)
        setup = LearnerSetup(task, partial(torch.optim.SGD, lr=0.01))
        super().__init__(job, setup, (cluster, cluster.world(BATCH, num_train, num_values=4)))
        self.totals = defaultdict[str, Counter[str]](Counter)
        self.profiles = defaultdict[str, cProfile.Profile](cProfile.Profile)
        self._relayed_bytes = Counter[str]()  # by host, in this phase
        self._phase = ""
        self._counts_calls = counts_calls
        for name in ("receive", "tick", "end_batch", "report_death", "restart_coordinator"):
            setattr(self._driver, name, partial(self._meter, getattr(self._driver, name)))

    def play(self, num_rounds: int = 1) -> dict[str, Counter[str]]:
        """Go through all phases, and return their totals."""
        run = self.coordinator.run
        decisions = run.planning.decisions
        phases = run.membership.survey.phases
        self.coordinator.start(0.0)
        self._schedule(0.0, self._send_heartbeats)
        self._schedule(BATCH_S, self._tick)
        self._run_phase("joining", lambda: phases)
        self._run_phase("links", lambda: run.membership.group.members)
        self._run_phase("planning", lambda: decisions)
        ledger = run.progress.ledger
        self._run_phase("training", lambda: ledger.last_logged_round >= num_rounds)
        victim = run.membership.group.members[-1]
        self._inject_fault(Fault(victim, self._now_s))
        self._run_phase("recovery", lambda: victim not in decisions[-1].chosen.shares)
        self._start_agent(victim)
        self._run_phase("return", lambda: run.membership.num_rejoined)
        self._inject_fault(Fault("", self._now_s, 0.0, "coordinator"))
        self._run_phase("restart", lambda: self.coordinator.run is not run and self._is_training)
        self._schedule(0.0, partial(self._meter, self.coordinator.stop, "the benchmark is over"))
        self._run_phase("saving", lambda: self.coordinator.run.is_done)
        return self.totals

    @property
    def _is_training(self) -> bool:
        run = self.coordinator.run
        has_work = run.has_begun and (run.progress.queues.by_agent or run.progress.ledger.issued)
        return bool(has_work) and run.membership.group_acks.keys() >= {
            *run.membership.group.members
        }

    def _tick(self) -> None:
        """Wake the coordinator as often as the scattered messages of real hosts would."""
        self.coordinator.batch_due_s = self._now_s
        self._driver.tick(self._now_s)
        self._schedule(BATCH_S, self._tick)

    def _run_phase(self, phase: str, is_over: Callable[[], object]) -> None:
        self._phase = phase
        self._relayed_bytes.clear()
        began_s = self._now_s
        num_events = len(self._driver.events)
        while not (is_over() or self.coordinator.run.is_done):
            self._process_next_event()
        run = self.coordinator.run
        if run.failure:
            raise RuntimeError(run.failure)
        encoding_s = time.thread_time()
        log_bytes = len(json.dumps(self._driver.events[num_events:]))
        self.totals[phase].update(
            cpu_s=time.thread_time() - encoding_s,
            training_hosts=len(run.progress.queues.by_agent),
            virtual_s=self._now_s - began_s,
            log_bytes=log_bytes,
            relayed_bytes=max(self._relayed_bytes.values(), default=0),
            calls=sum(entry.callcount for entry in self.profiles[phase].getstats()),
        )

    def _meter(self, function: Callable[..., None], *arguments: Any) -> None:
        began_s = time.thread_time()
        if self._counts_calls:
            self.profiles[self._phase].runcall(function, *arguments)
        else:
            function(*arguments)
        self.totals[self._phase]["cpu_s"] += time.thread_time() - began_s
        for message in arguments:
            if isinstance(message, messages.WireMessage):
                self._count(message, is_received=True)

    def _send_to_agent(self, name: str, message: messages.WireMessage) -> None:
        self._count(message)
        super()._send_to_agent(name, message)

    def _post_lists(self, sender: str, contact: str, lists: bytes) -> None:
        self._relayed_bytes[sender] += len(lists)
        super()._post_lists(sender, contact, lists)

    def _count(self, message: messages.WireMessage, is_received: bool = False) -> None:
        began_s = time.thread_time()
        text = message.model_dump_json(exclude={"blob"})
        if is_received:
            began_s = time.thread_time()
            type(message).model_validate_json(text)
        key = "group_bytes" if isinstance(message, messages.Membership) else "message_bytes"
        size = len(text) + len(getattr(message, "blob", b""))
        cpu_s = time.thread_time() - began_s
        self.totals[self._phase].update({"messages": 1, key: size, "cpu_s": cpu_s})

    def _unreported_links(self, name: str) -> MeasuredLinks:
        return ()  # Like a real agent, it measures only the requested link.


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[64, 256])
    parser.add_argument("--rounds", type=int, default=1, help="in the phase `training`")
    parser.add_argument("--strategy", default="auto")
    args = parser.parse_args()
    times: list[Row] = []
    counts: list[Row] = []
    for num in args.hosts:
        timed = MeteredRun(num, args.strategy, counts_calls=False).play(args.rounds)
        for phase, totals in MeteredRun(num, args.strategy).play(args.rounds).items():
            names = {"phase": phase, "hosts": num}
            row = {key: timed[phase][key] for key in ("training_hosts", "virtual_s", "cpu_s")}
            times.append(names | row | {"cpu_per_virtual_s": row["cpu_s"] / row["virtual_s"]})
            counts.append(names | {key: totals[key] / num for key in COUNTS})
    print_table("The coordinator's time", times, "phase hosts")
    print_table("Counts for each host", counts, "phase hosts")
    print(LEGEND)


if __name__ == "__main__":
    main()
