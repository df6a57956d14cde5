"""Workers in memory: orders come from a test, and collectives complete in lockstep."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.data.in_memory import MemoryTransport
from coterie.engines.simulation.agent import collective_call
from coterie.errors import Aborted, CoterieError
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner

GENERATOR = torch.Generator().manual_seed(0)
PAIRS = TensorDataset(torch.randn(40, 3, generator=GENERATOR), torch.zeros(40, dtype=torch.long))


class BackgroundCollective:
    """A collective that runs while its member computes."""

    def __init__(self, collective: Any) -> None:
        self.collective, self.result = collective, None
        self.is_done = self.is_awaited = False


class Group:
    """Workers driven in lockstep: a collective is answered once all members have joined it."""

    def __init__(
        self, *names: str, lr: float = 0.1, setup: Callable[[str], LearnerSetup] | None = None
    ) -> None:
        task = Supervised("t", lambda: nn.Linear(3, 2), PAIRS, PAIRS)
        default = LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters, lr=lr))
        setups = {name: setup(name) if setup else default for name in names}
        self.workers = {name: Worker(name, ModelLearner(setups[name])) for name in names}
        self.run_loops = {name: worker.run_loop() for name, worker in self.workers.items()}
        self.orders: dict[str, deque[Any]] = {name: deque() for name in names}
        self.sent: dict[str, list[Any]] = {name: [] for name in names}
        self.waiting: dict[str, Any] = {}  # by member: the effect that it waits for
        self.on_result: dict[str, Callable[[Any], None]] = {}  # called with a collective's result
        self.transport, self.now_s = MemoryTransport(), 0.0
        self.versions = dict.fromkeys(names, 0)
        self.server_inbox: list[tuple[str, bytes]] = []
        self.server_answers: dict[str, deque[bytes]] = {name: deque() for name in names}
        self.disconnected: set[str] = set()  # until they form a new group
        self.without_results: set[str] = set()  # a collective completes, but these do not see it
        for name in names:
            self.resume(name, None)

    def send(self, message: messages.WireMessage, *names: str) -> None:
        """Send an order to these members, or to all that run."""
        for name in names or tuple(self.run_loops):
            self.orders[name].append(message)
        for name in names or tuple(self.run_loops):
            if isinstance(self.waiting.get(name), effects.ReceiveMessage):
                self.resume(name, self.orders[name].popleft())

    def abort(self, *names: str) -> None:
        """Abort the collectives of these members; no other begins in the same group."""
        self.disconnected.update(names)
        for name in names:
            self.transport.withdraw(name)
            default = lambda error, name=name: self.resume(name, error)  # noqa: E731
            self.on_result.pop(name, default)(Aborted("disconnected"))

    def answer(self, name: str, data: bytes) -> None:
        """Send an answer of the parameter server."""
        self.server_answers[name].append(data)
        if isinstance(self.waiting.get(name), effects.ReceiveBytes):
            self.resume(name, ("server", self.server_answers[name].popleft()))

    def resume(self, name: str, answer: Any) -> None:
        """Run a worker until it waits for others."""
        run_loop = self.run_loops[name]
        self.waiting.pop(name, None)
        while True:
            self.now_s += 0.001
            try:
                has_failed = isinstance(answer, Exception)
                effect = run_loop.throw(answer) if has_failed else run_loop.send(answer)
            except StopIteration:
                del self.run_loops[name]
                return
            is_answered, answer = self.execute(name, effect)
            if not is_answered:
                return

    def execute(self, name: str, effect: Any) -> tuple[bool, Any]:
        """Whether an effect is answered without others, and the answer."""
        match effect:
            case effects.Now():
                return True, self.now_s
            case effects.SendMessage(message):
                self.sent[name].append(message)
                return True, None
            case effects.SendInBackground(make_messages):
                self.sent[name] += make_messages()
                return True, None
            case effects.WatchMessages(kind):
                return True, lambda: any(isinstance(order, kind) for order in self.orders[name])
            case effects.Compute(run, _):
                return True, value_or_error(run)
            case effects.AwaitUserLoop(run):
                return True, run()
            case effects.ReceiveMessage() if self.orders[name]:
                return True, self.orders[name].popleft()
            case effects.SendBytes(to, _, data):
                self.server_inbox.append((to, data))
                return True, None
            case effects.ReceiveBytes(_, wait) if self.server_answers[name] or not wait:
                answers = self.server_answers[name]
                return True, ("server", answers.popleft()) if answers else None
            case effects.StartCollective(collective):
                background = BackgroundCollective(collective)
                self.advance(name, background, None)
                return True, background
            case effects.FinishCollective(handle) if handle.is_done:
                return True, handle.result
            case effects.AbandonCollective():
                self.transport.withdraw(name)
                self.on_result.pop(name, None)
                return True, None
        self.waiting[name] = effect
        self.wait_for_others(name, effect)
        return False, None

    def wait_for_others(self, name: str, effect: Any) -> None:
        match effect:
            case effects.ReceiveMessage() | effects.ReceiveBytes():
                return
            case effects.FinishCollective(handle):
                handle.is_awaited = True
            case effects.StreamGradient(run, _):
                parts: list[Tensor] = []
                value = value_or_error(lambda: run(parts.append))
                self.join(
                    name,
                    effects.AllReduce(torch.cat(parts)),
                    lambda total: self.resume(name, stream_answer(value, parts, total)),
                )
            case _:
                self.join(name, effect, lambda result: self.resume(name, result))

    def advance(self, name: str, background: BackgroundCollective, answer: Any) -> None:
        collective = background.collective
        try:
            has_failed = isinstance(answer, CoterieError)
            operation = collective.throw(answer) if has_failed else collective.send(answer)
        except StopIteration as end:
            background.result, background.is_done = end.value, True
        except CoterieError as error:
            background.result, background.is_done = error, True
        else:
            self.join(name, operation, lambda result: self.advance(name, background, result))
        if background.is_done and background.is_awaited:
            self.resume(name, background.result)

    def join(self, name: str, effect: Any, on_result: Callable[[Any], None]) -> None:
        if isinstance(effect, effects.FormGroup):
            self.disconnected.discard(name)
            self.versions[name] = effect.membership.version
            self.transport.add_group(effect.membership.version, effect.membership.members)
        if name in self.disconnected:
            on_result(Aborted("disconnected"))
            return
        self.on_result[name] = on_result
        results = self.transport.submit(name, collective_call(name, self.versions[name], effect))
        for member, result in (results or {}).items():
            if member not in self.without_results:
                self.on_result.pop(member)(result)

    def sent_by(self, name: str, kind: type) -> list[Any]:
        """The messages of a kind that a member sent."""
        return [message for message in self.sent[name] if isinstance(message, kind)]

    def vectors(self) -> list[Tensor]:
        """The local parameters of the members that run."""
        return [self.workers[name].learner.vector() for name in self.run_loops]

    def rounds(self) -> list[int]:
        """The last committed round of each member."""
        return [worker.committed_round for worker in self.workers.values()]

    @classmethod
    def of_two(cls) -> Group:
        """a and b, in their first membership."""
        group = cls("a", "b")
        group.send(membership(1, "a", "b"))
        return group


def value_or_error(run: Callable[[], Any]) -> Any:
    try:
        return run()
    except Exception as error:
        return error


def stream_answer(value: Any, parts: list[Tensor], total: Any) -> Any:
    """The answer to a streamed gradient, whose parts become their sums."""
    if isinstance(value, Exception):
        return value
    if isinstance(total, CoterieError):
        return value, False, 0.0
    for part, sum_P in zip(parts, total.split([p.numel() for p in parts]), strict=True):
        part.copy_(sum_P)
    return value, True, 0.0


def membership(
    version: int, *members: str, at_once: bool = False, **fields: Any
) -> messages.Membership:
    return messages.Membership(version=version, members=members, at_once=at_once, **fields)


def block(version: int, first_round: int, stop: int, **fields: Any) -> messages.Block:
    """Rounds of eight samples, five of a and three of b, up to a position."""
    defaults: dict[str, Any] = {
        "term": version,
        "first_round": first_round,
        "data_epoch": 0,
        "spans": ((8 * (first_round - 1), stop),),
        "shares": {"a": 5, "b": 3},
        "every": 1,
        "strategy": "chain(Reduce())",
    }
    return messages.Block(**{**defaults, **fields})


class Env:
    """What tests of a group need."""

    group, pair, samples = Group, staticmethod(Group.of_two), PAIRS
    membership, block = staticmethod(membership), staticmethod(block)


@pytest.fixture
def env() -> type[Env]:
    """`env.group("a", "b")`, `env.pair()`, `env.membership(...)`, `.block(...)`."""
    return Env


def run_on_virtual_clock(
    run_loop: effects.EffectGenerator[Any], seconds: Callable[[tuple[int, ...]], float]
) -> Any:
    """Run a generator of effects whose computations take these seconds by batch sizes."""
    now_s, answer = 0.0, None
    while True:
        try:
            has_failed = isinstance(answer, Exception)
            effect = run_loop.throw(answer) if has_failed else run_loop.send(answer)
        except StopIteration as end:
            return end.value
        answer = now_s
        if isinstance(effect, effects.Compute):
            answer = value_or_error(effect.run)
            now_s += seconds(effect.batch_sizes)
