"""What a server finds out about a machine's link."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from coterie.serving.stages import pipeline as remote_stage
from coterie.serving.stages.pipeline import RemoteStage
from coterie.transport.data.calls import CallLost


@pytest.mark.parametrize("bytes_per_s", [1e5, 1e8])
def test_slow_and_fast_links_are_measured_within_a_second(monkeypatch, bytes_per_s):
    spent_s = []

    async def call(name, frames):
        spent_s.append(0.04 + len(frames[1]) / bytes_per_s)
        return [b""]

    monkeypatch.setattr(remote_stage, "time", SimpleNamespace(perf_counter=lambda: sum(spent_s)))
    assert asyncio.run(RemoteStage("pi", call).measure_link()) == pytest.approx((0.02, bytes_per_s))
    assert sum(spent_s) < 1


def test_the_successor_of_a_lost_machine_is_not_asked_in_its_place():
    with pytest.raises(CallLost):
        asyncio.run(RemoteStage("pi", pytest.fail, is_lost=True).run([]))
