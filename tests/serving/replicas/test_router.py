"""Requests outlive the replicas that had them."""

from __future__ import annotations

import asyncio
import heapq
import random
from dataclasses import dataclass, field

import pytest

from coterie.cluster.transport.data.calls import CallLost
from coterie.planner.placement.offloading import ServingSite, offload
from coterie.serving.http.response import Refusal
from coterie.serving.replicas.router import ReplicaRouter, Routing

MAX_BATCH = 64


def ask(names, losses, was_sent=True):
    """The answer, and who was asked; each name in `losses` is lost once."""
    asked, losses = [], list(losses)

    async def call(name, request):
        asked.append(name)
        await asyncio.sleep(0)
        if name in losses:
            losses.remove(name)
            raise CallLost(name, was_sent)
        return [*request, name]

    async def run():
        router = ReplicaRouter(call)
        for name in names:
            router.join(name)
        try:
            return await router.forward(["?"])
        finally:
            assert [each["open"] for each in router.figures().values()] == [0] * len(names)

    return asyncio.run(run()), asked


def test_a_request_is_asked_once_more_where_a_replica_is_lost():
    assert ask("ab", losses="a") == (["?", "b"], ["a", "b"])


def test_a_request_that_ends_two_replicas_is_given_up():
    with pytest.raises(Refusal, match="a and b stopped while they were computing") as refusal:
        ask("abc", losses="abc")
    assert refusal.value.status == 502


def test_calls_that_were_not_sent_count_for_nothing():
    assert ask("ab", losses="abab", was_sent=False)[0][0] == "?"


@dataclass
class Machine:
    """Answers a batch in `batch_s` and `row_s` for each of its requests, divided by its speed."""

    speed: float
    batch_s: float = 0.002
    row_s: float = 0.004
    waiting: list = field(default_factory=list)
    batch: list = field(default_factory=list)

    def next_batch_s(self):
        self.batch, self.waiting = self.waiting[:MAX_BATCH], self.waiting[MAX_BATCH:]
        return (self.batch_s + self.row_s * len(self.batch)) / self.speed


def answers_per_s(machines, choose, num_clients=32, seconds=20.0, warm_s=2.0, routing=None):
    """Answers a second, where each client asks again as soon as it has its answer."""
    routing = routing or Routing()
    for name in machines:
        routing.join(name)
    ends, num_answers = [], 0

    def ask(now_s):
        name = choose(routing, now_s)
        routing.loads[name].begin(now_s)
        machines[name].waiting.append(now_s)
        if not machines[name].batch:
            heapq.heappush(ends, (now_s + machines[name].next_batch_s(), name))

    for client in range(num_clients):
        ask(client * 1e-6)
    while ends[0][0] < seconds:
        now_s, name = heapq.heappop(ends)
        machine = machines[name]
        answered, machine.batch = machine.batch, []
        num_answers += len(answered) * (now_s > warm_s)
        for _ in answered:
            routing.loads[name].end(now_s, has_response=True)
        if machine.waiting:
            heapq.heappush(ends, (now_s + machine.next_batch_s(), name))
        for _ in answered:
            ask(now_s)
    return num_answers / (seconds - warm_s)


def least_expected(routing, now_s):
    return routing.choose()


@pytest.mark.parametrize("num_clients", [8, 32])
@pytest.mark.parametrize("row_s", [0.004, 0.5])
def test_replicas_of_unequal_speed_add_up(num_clients, row_s):
    def machines():
        return {"fast": Machine(1.0, row_s=row_s), "slow": Machine(0.25, row_s=row_s)}

    seconds = {"seconds": 20.0 + 400 * row_s, "num_clients": num_clients}
    alone = sum(
        answers_per_s({name: machine}, least_expected, **seconds)
        for name, machine in machines().items()
    )
    chance = random.Random(0)
    at_random = answers_per_s(
        machines(), lambda routing, _: chance.choice(list(routing.loads)), **seconds
    )
    routed = answers_per_s(machines(), least_expected, **seconds)
    assert routed > 1.6 * at_random
    assert routed > 0.9 * alone


def test_a_replica_that_becomes_slower_gets_less():
    machines, routing = {"a": Machine(1.0), "b": Machine(1.0)}, Routing()

    def choose(routing, now_s):
        machines["a"].speed = 1.0 if now_s < 5 else 0.1
        return routing.choose()

    answers_per_s(machines, choose, seconds=20.0, routing=routing)
    assert routing.loads["a"].num_open < routing.loads["b"].num_open / 4


def test_an_idle_replica_that_was_slow_once_is_tried_again():
    routing = Routing()
    routing.join("a")
    routing.join("b")
    for name, seconds in {"a": 1.0, "b": 0.1}.items():
        routing.loads[name].begin(0.0)
        routing.loads[name].end(seconds, has_response=True)
    chosen = []
    for now_s in range(2, 60):
        chosen.append(routing.choose())
        routing.loads[chosen[-1]].begin(now_s)
        routing.loads[chosen[-1]].end(now_s + 0.1, has_response=True)
    assert chosen[0] == "b"
    assert "a" in chosen


def test_others_are_preferred_to_one_that_was_lost():
    routing = Routing()
    assert routing.choose() is None
    routing.join("a")
    assert routing.choose(avoid={"a"}) == "a"
    routing.join("b")
    assert routing.choose(avoid={"a"}) == "b"
    routing.leave("b")
    assert routing.choose() == "a"


def test_a_single_client_reaches_a_faster_machine_that_joins_later():
    routing, now_s, chosen = Routing(), 0.0, []
    routing.join("device")
    for number in range(20):
        if number == 5:
            routing.join("cloud")
        chosen.append(name := routing.choose())
        routing.loads[name].begin(now_s)
        now_s += {"device": 0.9, "cloud": 0.1}[name]
        routing.loads[name].end(now_s, has_response=True)
    assert set(chosen[5:]) == {"cloud"}


def mean_time_s(sites, per_s, choose):
    """Of requests that come at random; a site answers one after another, behind its link."""
    routing, chance, by_name = Routing(), random.Random(0), {site.name: site for site in sites}
    for name in by_name:
        routing.join(name)
    now_s, ends, times_s, free_s = 0.0, [], [], dict.fromkeys(by_name, 0.0)
    for _ in range(3000):
        now_s += chance.expovariate(per_s)
        while ends and ends[0][0] < now_s:
            end_s, name = heapq.heappop(ends)
            routing.loads[name].end(end_s, has_response=True)
        site = by_name[name := choose(routing, now_s)]
        routing.loads[name].begin(now_s)
        free_s[name] = max(free_s[name], now_s) + chance.uniform(0.8, 1.2) / site.served_per_s
        heapq.heappush(ends, (free_s[name] + site.transfer_s, name))
        times_s.append(free_s[name] + site.transfer_s - now_s)
    return sum(times_s) / len(times_s)


@pytest.mark.slow
@pytest.mark.parametrize("per_s", [0.05, 1, 16, 50])
@pytest.mark.parametrize("cloud_s", [0.01, 0.1, 0.5, 2.0])
def test_offloading_by_measured_times_is_as_quick_as_the_plan(per_s, cloud_s):
    sites = [
        ServingSite("device", 1.1),
        ServingSite("edge", 8, 0.03),
        ServingSite("cloud", 50, cloud_s),
    ]
    parts, chance = offload(sites, per_s).fractions, random.Random(1)
    planned_s = mean_time_s(sites, per_s, lambda *_: chance.choices([*parts], parts.values())[0])
    assert mean_time_s(sites, per_s, least_expected) / planned_s < 1.1
