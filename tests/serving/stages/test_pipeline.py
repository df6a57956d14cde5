"""What a server finds out about a machine's link."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from coterie.stages import pool
from coterie.stages.pool import RemoteAgent
from coterie.transport.data.calls import CallLost


@pytest.mark.parametrize("bytes_per_s", [1e5, 1e8])
def test_slow_and_fast_links_are_measured_within_two_seconds(monkeypatch, bytes_per_s):
    spent_s = []

    async def send(frames):
        spent_s.append(0.04 + 2 * len(frames[-1]) / bytes_per_s)
        return [b"", *frames[1:]]

    monkeypatch.setattr(pool, "time", SimpleNamespace(perf_counter=lambda: sum(spent_s)))
    assert asyncio.run(RemoteAgent("pi", send).measure_link()) == pytest.approx((0.02, bytes_per_s))
    assert sum(spent_s) < 2


def test_the_successor_of_a_lost_machine_is_not_asked_in_its_place():
    with pytest.raises(CallLost):
        asyncio.run(RemoteAgent("pi", pytest.fail, is_lost=True).call("predict.run"))
