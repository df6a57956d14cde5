"""A front keeps a stream going while its replicas fail or are full."""

from __future__ import annotations

import asyncio
import json

import pytest

from coterie.cluster.transport.data.calls import CallLost
from coterie.serving.http.events import PROGRESS
from coterie.serving.http.response import Refusal, Response
from coterie.serving.replicas import continuation
from coterie.serving.replicas.continuation import Continuation
from coterie.serving.replicas.router import ReplicaRouter, Routing
from coterie.serving.replicas.wire import Request, response_frames, status_of

FULL = "full"


def count_to_six(*plans):
    """Each plan says how many numbers one call sends before its replica is lost."""
    plans, sent = list(plans), []

    async def call(name, frames, on_part):
        done = json.loads(dict(Request.from_frames(frames).headers).get(PROGRESS, b"[]"))
        plan = plans.pop(0) if plans else 6
        if plan == FULL:
            return response_frames(Response(b"", status=503))
        for number in range(len(done), min(6, len(done) + plan)):
            on_part([b"%d" % number, b"%d" % number])
        if plan < 6:
            raise CallLost(name, was_sent=True)
        return response_frames(Response(b""))

    async def run():
        router = ReplicaRouter(call)
        router.join("a"), router.join("b")
        request = Request("POST", "/v1/completions", [])
        try:
            return await Continuation(router, request, lambda data, _: sent.append(data)).forward()
        finally:
            assert [each["open"] for each in router.figures().values()] == [0, 0]

    return status_of(asyncio.run(run())), b"".join(sent)


@pytest.mark.parametrize("plans", [(0,), (2, 1, 1, 1), (FULL,), (3, FULL, FULL, FULL)])
def test_nothing_is_repeated_or_lost(plans, monkeypatch):
    monkeypatch.setattr(continuation, "RETRY_S", 0)
    assert count_to_six(*plans) == (200, b"012345")


def test_a_new_request_is_refused_if_all_replicas_are_full():
    assert count_to_six(FULL, FULL) == (503, b"")


def test_a_request_that_crashes_replicas_is_given_up():
    with pytest.raises(Refusal, match="stopped while they were computing"):
        count_to_six(3, 0)


def test_streams_are_divided_by_the_speed_of_tokens():
    routing = Routing()
    for name, token_s in {"slow": 0.3, "fast": 0.1}.items():
        routing.join(name)
        routing.loads[name].begin(0.0)
        for number in range(9):  # The long prompt of the first token does not count.
            routing.loads[name].add_token(5 / token_s + number * token_s, is_first=not number)
        routing.loads[name].end(99.0, has_response=False)
    for _ in range(8):
        routing.loads[routing.choose()].begin(99.0)
    assert {name: load.num_open for name, load in routing.loads.items()} == {"slow": 2, "fast": 6}


def test_a_chat_stays_with_its_replica_unless_another_is_much_faster():
    async def call(name, frames, on_part):
        return response_frames(Response(name.encode()))

    async def replica_of(roles, **token_s):
        for name, seconds in token_s.items():
            load = router.token_routing.loads[name]
            load.busy_s, load.recent_responses, load.alone_s = seconds, 1.0, 0.0
        body = json.dumps({"messages": [{"role": role} for role in roles]}).encode()
        return (await Continuation(router, Request("POST", "/", [], body), print).forward())[1]

    router, later = ReplicaRouter(call), ["user", "assistant", "user"]
    router.join("a"), router.join("b")
    assert asyncio.run(replica_of(["user"], a=1.0, b=1.1)) == b"a"
    assert asyncio.run(replica_of(later, a=1.5)) == b"a"
    assert asyncio.run(replica_of(["system", *later])) == b"b"
    assert asyncio.run(replica_of(later, a=3.0)) == b"b"
