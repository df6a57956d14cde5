"""Runs a coordinator in virtual time against simulated agents, which tests can kill or silence."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.runs.checkpoints.checkpoint_writer import ResumeState

BATCH, NUM_TRAIN = 32, 640  # 20 rounds an epoch
# Job settings for a user's script with its own training loop.
SCRIPT_JOB = {
    "script": {"path": "train.py", "digest": "0"},
    "task": None,
    "optimizer": None,
    "until": {},
    "batch": 1,
}
OVERHEAD_S, PER_SAMPLE_S = 0.002, 0.001
NAMES = "abcdefgh"
MAX_STEPS = 20_000  # before a test gives up


def make_job(num_agents: int = 3, **settings: Any) -> Job:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    defaults: dict[str, Any] = {
        "name": "simulated",
        "task": TaskSpec(**parts, metrics={"accuracy": CallableRef(call="m:accuracy")}),
        "optimizer": CallableRef(call="torch.optim:SGD"),
        "batch": BATCH,
        "strategy": "all-reduce",
        "until": {"epochs": 3.0},
        "agents": {"local": num_agents},
        "checkpoint_every_s": 1e6,
    }
    return Job(**{**defaults, **settings})


class CoordinatorHarness:
    """Does for a coordinator what engines do, with simulated agents.

    Each agent handles its messages in order, as workers do. A group that is formed at once
    overtakes waiting messages, and of earlier blocks only a round in progress still counts.

    These agents execute only fixed rounds, so their task asks for those. With `allows_timed`, a
    test can follow a run until its queues are filled.
    """

    def __init__(
        self,
        num_agents: int = 3,
        resume: ResumeState | None = None,
        own_agents: tuple[str, ...] | None = None,
        **settings: Any,
    ) -> None:
        self.coordinator = Coordinator(make_job(num_agents, **settings), num_agents, resume)
        self.run = self.coordinator.run
        self.now_s, self.num_train = 0.0, NUM_TRAIN
        self.names = tuple(NAMES[:num_agents])
        self.default_sample_s = PER_SAMPLE_S
        self.sample_s: dict[str, float] = {}  # by agent, where it is not the default
        self.memory_bytes: dict[str, int] = {}  # unlimited by default
        self.devices: dict[str, str] = {}  # processors by default
        self.bytes_per_s: dict[frozenset[str], float] = {}  # 1e9 by default
        self.latencies_s: dict[frozenset[str], float] = {}  # 1e-4 by default
        self.unreachable_pairs: set[frozenset[str]] = set()
        self.model_layers: tuple[tuple[str, float, int, float, float], ...] = ()
        self.allows_timed = False
        self.sync_s = 0.0  # of each round, besides the computation
        self.evaluation_s = 0.001
        self.num_script_epochs = 0  # that users' loops run
        self.evaluating: set[str] = set()  # scripts that do not start another epoch yet
        self.move_obstacles: dict[str, str] = {}  # by the task of a `PrepareMove`
        self.save_pause_s = 0.0
        self.accuracy, self.loss = 0.5, 1.0
        self.silent: set[str] = set()  # alive, but send neither heartbeats nor replies
        self.heartbeat_fields: dict[str, dict[str, Any]] = {}
        self.computing_since_s: dict[str, float] = {}  # agents that send heartbeats only
        self.working: set[str] = set()  # silent processes that compute, as their engine sees
        self.alive: set[str] = set()
        self.committed_rounds: dict[str, int] = {}  # the last one, by agent
        self.reported_rounds: dict[str, int] = {}
        self.had_open_round: dict[int, bool] = {}  # by group version: whether one was in progress
        self.executed_rounds: dict[int, tuple[Any, tuple[str, ...]]] = {}  # leases and cohort
        self.groups: dict[str, messages.Membership] = {}  # the last one that each agent joined
        self.last_valid_rounds: dict[str, int] = {}  # from blocks of earlier groups
        self.breaks_mid_round = True  # whether a group that breaks does so during a round
        self.pending: deque[tuple[str, Any]] = deque()  # messages that agents have not handled yet
        self.sent: list[tuple[str, Any]] = []  # all messages of the coordinator
        self.events: list[dict[str, Any]] = []
        self.checkpoints: list[Any] = []
        self.inputs: list[Callable[[Coordinator], None]] = []  # all calls of the coordinator
        self.members_by_version: dict[int, tuple[str, ...]] = {0: ()}
        self.last_complete_version = 0  # the newest group that all its members have joined
        self.provisional_rounds: set[int] = set()
        self._call(lambda c: setattr(c.run.measurements, "first_sync_overhead_s", 0.0))
        self._call(lambda c: setattr(c.run, "own_agents", own_agents))
        self._call(lambda c: c.start(0.0))

    # -- inputs -------------------------------------------------------------------------------

    def connect(self, *names: str) -> CoordinatorHarness:
        """Connect agents that have built the task; all agents of the job by default."""
        for name in names or self.names:
            self.send_hello(name)
            self.send(name, self.task_ready())
        return self

    def send_hello(self, name: str, endpoint: str = "") -> None:
        self.alive.add(name)
        self.committed_rounds[name] = self.run.resume.meta["round"] if self.run.resume else 0
        self.reported_rounds[name] = self.last_valid_rounds[name] = self.committed_rounds[name]
        self.send(name, self.hello(name, endpoint))

    def hello(self, name: str, endpoint: str = "") -> messages.Hello:
        return messages.Hello(
            name=name,
            pid=1,
            cores=1.0,
            memory_bytes=self.memory_bytes.get(name, 1 << 40),
            device=self.devices.get(name, "cpu"),
            endpoint=endpoint or f"{name}:1",
        )

    def server_hello(self, pid: int) -> messages.Hello:
        return self.hello(messages.SERVER, f"there:{pid}").model_copy(update={"pid": pid})

    def task_ready(
        self, shape: tuple[int, ...] = (10,), needs_closure: bool = False
    ) -> messages.TaskReady:
        return messages.TaskReady(
            names=("w",),
            shapes=(shape,),
            num_train=self.num_train,
            needs_closure=needs_closure,
            fixed_rounds="" if self.allows_timed else "hooks",
            can_scale_steps=True,
            batch=BATCH if self.run.job.script else None,
        )

    def reconnected(self, name: str, **fields: Any) -> messages.Reconnected:
        """What an agent sends to a coordinator that does not know it."""
        defaults: dict[str, Any] = {
            "hello": self.hello(name),
            "ready": self.task_ready(),
            "group_version": self.groups[name].version if name in self.groups else 0,
            "round": self.committed_rounds[name],
            "reports": (),
        }
        return messages.Reconnected(**{**defaults, **fields})

    def send(self, name: str, message: messages.WireMessage) -> None:
        """Have the coordinator receive a message from an agent."""
        now_s = self.now_s
        self._call(lambda c: c.receive(name, message, now_s))

    def kill(self, *names: str) -> None:
        now_s = self.now_s
        for name in names:
            self._forget(name)
            self._call(lambda c, name=name: c.handle_loss(name, "killed", now_s))

    def reject(self, name: str, reason: str) -> None:
        """An agent sent something that is no message."""
        now_s = self.now_s
        self._call(lambda c: c.reject(name, reason, now_s))

    def report_unreachable(self, name: str, reason: str, since_s: float) -> bool:
        """An engine lost sight of an agent; returns whether the coordinator has settled that."""
        now_s, settled = self.now_s, list[bool]()
        self._call(lambda c: settled.append(c.confirm_loss(name, reason, since_s, now_s)))
        return settled[-1]

    def stop(self, reason: str = "interrupted") -> None:
        self._call(lambda c: c.stop(reason))

    def wait(self, seconds: float, step_s: float = 0.25) -> None:
        """Let time pass; agents that are not silent send heartbeats."""
        until_s = self.now_s + seconds
        while self.now_s < until_s - 1e-9:
            self.now_s = now_s = min(until_s, self.now_s + step_s)
            for name in sorted(self.alive - self.silent):
                since_s = self.computing_since_s.get(name, now_s)
                fields = self.heartbeat_fields.get(name, {})
                self.send(name, messages.Heartbeat(computing_s=now_s - since_s, **fields))
            self.run.membership.record_signs_of_life(self.working, now_s)
            self._call(lambda c, now_s=now_s: c.tick(now_s))

    def run_until_sent(
        self, kind: type[messages.WireMessage], to: str = "", num: int = 1
    ) -> tuple[str, Any]:
        """Run until `num` messages of a kind wait to be handled; returns the last of them."""
        for _ in range(MAX_STEPS):
            found = [(n, m) for n, m in self.pending if isinstance(m, kind) and to in ("", n)]
            if len(found) >= num:
                return found[num - 1]
            if self.run.is_done:
                break
            self.step()
        raise AssertionError(f"no {kind.__name__} was sent: {self.run.failure or self.sent[-3:]}")

    def run_until(self, condition: Callable[[], object]) -> None:
        for _ in range(MAX_STEPS):
            if condition():
                return
            assert not self.run.is_done, f"the run ended before: {self.run.failure}"
            self.step()
        raise AssertionError("the condition was never met")

    def run_to_end(self) -> CoordinatorHarness:
        for _ in range(MAX_STEPS):
            if self.run.is_done:
                return self
            self.step()
        raise AssertionError(f"the run did not end: {self.sent[-3:]}")

    def run_until_training(self) -> CoordinatorHarness:
        """Connect all agents and run until the first block was sent to everybody."""
        self.connect()
        self.run_until_sent(messages.Block, to=self.names[-1])
        return self

    # -- results ------------------------------------------------------------------------------

    def events_of(self, kind: str, **fields: Any) -> list[dict[str, Any]]:
        """The events of a kind, with these fields."""
        return [
            e
            for e in self.events
            if e["kind"] == kind and all(e.get(key) == value for key, value in fields.items())
        ]

    def messages_of(self, kind: type[messages.WireMessage], to: str = "") -> list[Any]:
        """All messages of a kind that the coordinator has sent."""
        return [m for name, m in self.sent if isinstance(m, kind) and to in ("", name)]

    @property
    def memberships(self) -> list[tuple[str, ...]]:
        """The members of all groups, in order."""
        return [tuple(event["members"]) for event in self.events_of("term")]

    def times_trained(self) -> dict[int, set[int]]:
        """By data epoch: how often its samples were trained on, by the rounds logged as final."""
        counts: dict[int, Counter[int]] = {}
        for event in self.events_of("committed"):
            spans = [span for lease in event["leases"].values() for span in lease]
            positions = [p for start, stop in spans for p in range(start, stop)]
            counts.setdefault(event["data_epoch"], Counter()).update(positions)
        num = self.run.progress.ledger.num_train
        return {epoch: {count[p] for p in range(num)} for epoch, count in counts.items()}

    # -- simulated agents ---------------------------------------------------------------------

    def step(self) -> None:
        """Have one agent handle one message; if none is waiting, let time pass."""
        for index, (name, message) in enumerate(self.pending):
            if name not in self.silent and name not in self.computing_since_s:
                del self.pending[index]
                for reply in self._replies(name, message):
                    self.send(name, reply)
                return
        self.wait(0.25)

    def _call(self, call: Callable[[Coordinator], None]) -> None:
        self.inputs.append(call)
        call(self.coordinator)
        run = self.run
        for name, message in run.outbox.messages:
            self.sent.append((name, message))
            if isinstance(message, messages.StateChunk):  # a copy to go on from, before the group
                self.committed_rounds[name] = max(self.committed_rounds[name], message.ticket)
                self.reported_rounds[name] = self.committed_rounds[name]
            elif name in self.alive:
                is_urgent = isinstance(message, messages.Membership) and message.at_once
                (self.pending.appendleft if is_urgent else self.pending.append)((name, message))
        self.events += [{"kind": kind, **fields} for kind, fields in run.outbox.events]
        self._check_consistency()
        self.checkpoints += run.outbox.checkpoints
        for output in (run.outbox.messages, run.outbox.events, run.outbox.checkpoints):
            output.clear()

    def _check_consistency(self) -> None:
        """No split brain: groups are numbered in order, and only the newest can commit a round.

        Once all its members have joined, rounds of earlier groups do not count.
        """
        run = self.run
        for number, members in [
            (f["number"], f["members"]) for k, f in run.outbox.events if k == "term"
        ]:
            assert number == len(self.members_by_version), "a group version is missing or repeated"
            self.members_by_version[number] = tuple(members)
        provisional, newest = run.progress.ledger.provisional, run.membership.group.version
        versions = range(self.last_complete_version, newest + 1)
        for number in provisional.keys() - self.provisional_rounds:
            owners = {m for m, lease in provisional[number].leases.items() if lease.num_samples}
            assert any(owners <= set(self.members_by_version[v]) for v in versions), (
                "two cohorts in one round"
            )
        self.provisional_rounds = set(provisional)
        if run.membership.group_acks.keys() >= set(run.membership.group.members):
            self.last_complete_version = newest

    def _forget(self, name: str) -> None:
        self.alive.discard(name)
        self.groups.pop(name, None)
        self.pending = deque((n, m) for n, m in self.pending if n != name)

    def _replies(self, name: str, message: Any) -> Iterator[messages.WireMessage]:
        match message:
            case messages.ProbeSteps():
                yield self._step_profile(name, message)
            case messages.ProbeHosts(endpoints=endpoints):
                hosts = {h: frozenset((name, h)) not in self.unreachable_pairs for h in endpoints}
                round_trips_s = {h: 2 * self._latency_s(name, h) for h in hosts if hosts[h]}
                yield messages.HostReachability(hosts=hosts, round_trips_s=round_trips_s)
            case messages.ProbeLink():
                yield self._link_measurements(name, message)
            case messages.Membership():
                yield from self._join_group(name, message)
            case messages.Block():
                yield from self._train(name, message)
            case messages.Evaluate() if message.group_version == self.groups[name].version:
                self.wait(self.evaluation_s)
                yield messages.Scores(
                    round=self.committed_rounds[name],
                    metrics={"accuracy": self.accuracy},
                    seconds=self.evaluation_s,
                )
            case messages.OfferEpoch() if message.group_version == self.groups[name].version:
                if name not in self.evaluating:
                    yield (
                        messages.UserEpochStarted(data_epoch=message.data_epoch)
                        if message.data_epoch < self.num_script_epochs
                        else messages.UserLoopEnded()
                    )
            case messages.SendState() if message.group_version == self.groups[name].version:
                yield messages.StateCopied(ticket=message.ticket, pause_s=self.save_pause_s)
                files = [f"state/{name}", *(["model"] if message.includes_model else [])]
                for file in files:
                    yield from split_file(message.ticket, file, b"x")
            case messages.PrepareMove(task=task):
                num_steps = self.num_script_epochs * self.num_train // BATCH
                yield messages.MovePrepared(
                    obstacle=self.move_obstacles.get(task, ""),
                    num_steps_left=num_steps - self.committed_rounds[name],
                )
            case messages.Dismissal():
                self._forget(name)
            case messages.Stop():
                self._forget(name)
                yield messages.Goodbye()

    def step_s(self, name: str, batch: int) -> float:
        """Seconds of one of an agent's steps."""
        return OVERHEAD_S + self.sample_s.get(name, self.default_sample_s) * batch if batch else 0.0

    def _step_profile(self, name: str, probe: messages.ProbeSteps) -> messages.StepProfile:
        timings = tuple((size, self.step_s(name, size)) for size in probe.batch_sizes)
        return messages.StepProfile(
            timings=timings, fixed_bytes=0, bytes_per_sample=1e3, chain=self.model_layers
        )

    def _latency_s(self, name: str, peer: str) -> float:
        return self.latencies_s.get(frozenset((name, peer)), 1e-4)

    def _link_measurements(self, name: str, order: messages.ProbeLink) -> messages.LinkMeasurements:
        peer = order.peer
        link = peer, self._latency_s(name, peer), self.bytes_per_s.get(frozenset((name, peer)), 1e9)
        is_cut_off = frozenset((name, peer)) in self.unreachable_pairs
        return messages.LinkMeasurements(peer=peer, links=() if is_cut_off else (link,))

    def _join_group(self, name: str, group: messages.Membership) -> Iterator[messages.WireMessage]:
        if group.version <= (self.groups[name].version if name in self.groups else 0):
            return
        yield from self._report(name)
        self.groups[name] = group
        if name not in group.members:
            self.last_valid_rounds[name] = self.committed_rounds[name]
            return
        newest = max(self.committed_rounds[m] for m in group.members if m in self.alive)
        self.had_open_round.setdefault(
            group.version, self.breaks_mid_round and self._is_requested(newest + 1, group)
        )
        is_behind = self.committed_rounds[name] < newest - 1
        self.committed_rounds[name] = newest
        self.reported_rounds[name] = newest if is_behind else self.reported_rounds[name]
        is_valid = self.had_open_round[group.version] and not group.discards_work
        last_issued = self.run.progress.ledger.next_round - 1
        self.last_valid_rounds[name] = max(newest, min(newest + is_valid, last_issued))
        yield messages.GroupFormed(
            group_version=group.version,
            round=newest,
            last_valid_round=self.last_valid_rounds[name],
            has_restored_state=is_behind,
            seconds=0.01,
        )

    def _is_requested(self, number: int, group: messages.Membership) -> bool:
        """Whether a block that a member of the group has not finished contains this round."""
        groups = [(n, m) for n, m in self.pending if isinstance(m, messages.Membership)]
        present = set(group.members) - {n for n, other in groups if n not in other.members}
        blocks = [(n, m) for n, m in self.pending if isinstance(m, messages.Block) and n in present]
        return any(
            block.first_round <= number < block.first_round + len(block.rounds)
            and (block.term == self.groups[name].version or number <= self.last_valid_rounds[name])
            for name, block in blocks
        )

    def _train(self, name: str, block: messages.Block) -> Iterator[messages.RoundReport]:
        """Execute a block's rounds. All members of a round have finished the rounds before it."""
        group, seconds = self.groups[name], 0.0
        for number, leases in enumerate(block.rounds, start=block.first_round):
            is_outdated = block.term < group.version and number > self.last_valid_rounds[name]
            if number <= self.committed_rounds[name] or is_outdated or name not in group.members:
                continue
            cohort = tuple(m for m in group.members if m in leases)
            if number not in self.executed_rounds or self.executed_rounds[number][1] != cohort:
                seconds += self.sync_s + max(self.local_steps_s(m, leases) for m in cohort)
            self.executed_rounds[number] = (leases, cohort)
            self.committed_rounds[name] = number
            for peer in cohort:
                self.committed_rounds[peer] = max(self.committed_rounds[peer], number - 1)
            if number == block.tells < block.first_round + len(block.rounds) - 1:
                self._defer(name, block)  # the rest of it, after this report
                break
        self.wait(seconds, step_s=max(0.25, seconds / 8))
        yield from self._report(name)

    def _defer(self, name: str, message: Any) -> None:
        """Queue a message before the agent's other ones, to be handled after those of others."""
        later = (at for at, (to, _) in enumerate(self.pending) if to == name)
        self.pending.insert(next(later, len(self.pending)), (name, message))

    def _report(self, name: str) -> Iterator[messages.RoundReport]:
        first, last = self.reported_rounds[name] + 1, self.committed_rounds[name]
        if first > last:
            return
        self.reported_rounds[name] = last
        rounds = [self.executed_rounds[number] for number in range(first, last + 1)]
        own_leases = [leases[name] for leases, _ in rounds if name in leases]
        own_s = sum(self.local_steps_s(name, leases) for leases, _ in rounds)
        total_s = sum(max(self.local_steps_s(m, ls) for m in cohort) for ls, cohort in rounds)
        yield messages.RoundReport(
            group_version=self.groups[name].version,
            first_round=first,
            last_round=last,
            cohort=rounds[-1][1],
            num_samples=sum(lease.num_samples for lease in own_leases),
            num_steps=sum(lease.num_steps for lease in own_leases),
            loss=self.loss,
            compute_s=own_s,
            exchange_s=total_s - own_s + self.sync_s * len(rounds),
        )

    def local_steps_s(self, name: str, leases: Any) -> float:
        """Seconds that an agent computes in a round."""
        lease = leases.get(name)
        if lease is None or not lease.num_samples:
            return 0.0
        whole, rest = divmod(lease.num_samples, lease.batch)
        return whole * self.step_s(name, lease.batch) + self.step_s(name, rest)


@pytest.fixture
def harness() -> type[CoordinatorHarness]:
    """Simulates a run: `harness(num_agents, **settings_of_the_job)`."""
    return CoordinatorHarness


@pytest.fixture
def job() -> Callable[..., Job]:
    """A small job, with some of its settings changed."""
    return make_job
