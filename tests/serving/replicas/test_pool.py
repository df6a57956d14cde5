"""Requests outlive the replicas that had them."""

from __future__ import annotations

import asyncio

import pytest

from coterie.serving.http.response import Refusal
from coterie.serving.replicas.pool import ReplicaPool
from coterie.transport.data.calls import CallLost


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
        pool = ReplicaPool(call)
        for name in names:
            pool.join(name)
        try:
            return await pool.forward(["?"])
        finally:
            assert [each["open"] for each in pool.figures().values()] == [0] * len(names)

    return asyncio.run(run()), asked


def test_a_request_is_asked_once_more_where_a_replica_is_lost():
    assert ask("ab", losses="a") == (["?", "b"], ["a", "b"])


def test_a_request_that_ends_two_replicas_is_given_up():
    with pytest.raises(Refusal, match="a and b stopped while they were computing") as refusal:
        ask("abc", losses="abc")
    assert refusal.value.status == 502


def test_calls_that_were_not_sent_count_for_nothing():
    assert ask("ab", losses="abab", was_sent=False)[0][0] == "?"
