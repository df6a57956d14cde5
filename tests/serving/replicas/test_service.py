"""Real replicas that are killed while they answer."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import psutil
import pytest

from coterie.serving.http.access import Access
from coterie.serving.http.body import BodyReader
from coterie.serving.replicas.front import FrontApp
from coterie.serving.replicas.service import ReplicaService
from tests.support.asgi import ask

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).parents[2] / "support" / "sums_replica.py"
TIMEOUT_S = 120
REQUEST = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 3], "data": [1, 2, 3]}]}


def replica_processes():
    """Return the running replicas. Other tests may have left a fork server among the children."""
    described = (each.as_dict(["pid", "cmdline"]) for each in psutil.Process().children())
    return [each["pid"] for each in described if str(SCRIPT) in (each["cmdline"] or ())]


def serve(monkeypatch, num, play):
    """Run `play` with a front application whose replicas answer."""
    monkeypatch.setenv("PYTHONPATH", str(SCRIPT.parents[2]), prepend=os.pathsep)
    started = []
    replicas = ReplicaService(
        [sys.executable, str(SCRIPT)], num, lambda *model: started.append(model)
    )
    front = FrontApp("sums", replicas.open, BodyReader(1 << 20, 1 << 24), Access())

    async def run():
        events, sent = asyncio.Queue(), asyncio.Queue()
        await events.put({"type": "lifespan.startup"})
        living = asyncio.create_task(front({"type": "lifespan"}, events.get, sent.put))
        async with asyncio.timeout(TIMEOUT_S):
            assert (await sent.get())["type"] == "lifespan.startup.complete"
            assert started == [("sums", "7", False)]
            await play(front)
            await events.put({"type": "lifespan.shutdown"})
            await living

    earlier_children = set(psutil.Process().children())
    asyncio.run(run())
    assert set(psutil.Process().children()) <= earlier_children


def test_no_request_fails_where_replicas_are_killed(monkeypatch):
    async def play(front):
        num_kills, answers = 0, []

        async def client():
            while num_kills < 2:
                answers.append(await ask(front, "POST", "/v2/models/sums/infer", REQUEST))

        clients = [asyncio.create_task(client()) for _ in range(8)]
        loads = front.pool.routing.loads
        for _ in range(2):
            while len(loads) < 2:
                await asyncio.sleep(0.01)
            victim = replica_processes()[0]
            num_before = len(answers)
            os.kill(victim, signal.SIGKILL)
            while len(loads) == 2:
                await asyncio.sleep(0.01)
            while len(answers) < num_before + 100:
                await asyncio.sleep(0.01)
            num_kills += 1
        await asyncio.gather(*clients)
        assert {answer.status for answer in answers} == {200}
        assert {tuple(answer.json["outputs"][0]["data"]) for answer in answers} == {(6.0, -6.0)}
        assert front.pool.num_retries

    serve(monkeypatch, 2, play)
