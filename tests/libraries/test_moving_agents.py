"""Servers and split runs without local agents lose nothing when their only agent is moved."""

from __future__ import annotations

import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.errors import EXIT_TERMINATED
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support import pools

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (pools.Replicas, ()),
        (pools.Replicas, ("--stages", "auto")),
        (pools.GenerationStages, ()),
        (pools.GenerationStages, ("--bits", 32)),
    ],
    ids=["predictor", "split predictor", "language model", "language model in bits"],
)
def test_a_server_without_replicas_keeps_its_requests(desk, kind, options):
    pool = kind(desk)
    pool.command = (*pool.command[:4], *options, "--replicas", 0, "--max-wait-s", 170)
    pool.start_owner()
    pool.wait_until(lambda: pool.events("demand"))
    with ThreadPoolExecutor() as threads:
        early = threads.submit(pool.check)
        pool.start_joined()
        early.result()
        if kind is pools.GenerationStages:
            leave_during_stream(pool)
        else:
            pool.joined.terminate()
        assert pool.joined.wait(pools.PATIENCE_S) == EXIT_TERMINATED
    assert (pool.count("joined", "left"), pool.count("joined", "lost")) == (1, 0)
    pool.owner.terminate()
    assert pool.owner.wait(pools.PATIENCE_S) == 0


def leave_during_stream(pool):
    """No other replica could continue the stream."""
    body = {"model": "run", "prompt": [3, 4], "max_tokens": 40, "n": 16, "stream": True}
    data = json.dumps({**body, "ignore_eos": True}).encode()
    with urllib.request.urlopen(f"{pool.url}/v1/completions", data, pools.PATIENCE_S) as stream:
        stream.readline()
        pool.joined.terminate()
        text = stream.read().decode()
    assert text.count('"finish_reason":"length"') == 16


def test_a_stage_saves_before_it_leaves(desk):
    pool = pools.TrainingStages(desk)
    task = {"model": "shop:net", "train": "shop:from_disk", "test": "shop:samples", "blocks": "."}
    job = desk.job(task=task, until={"steps": 10**9}, strategy=None)
    pool.command = "up", job, "--agents", 0, "--share-data", "--set", "agents.in_pool=true"
    pool.start_owner()
    for number in (1, 2):
        pool.start_joined()
        pool.check()
        pool.joined.terminate()
        assert pool.joined.wait(pools.PATIENCE_S) == EXIT_TERMINATED
        pool.wait_until(lambda: saved_steps(pool) == pool.events("progress")[-1]["steps"])
        assert pool.count("joined", "left") == number
    pool.owner.terminate()
    assert pool.owner.wait(pools.PATIENCE_S) == 130
    assert not pool.events("pause")
    [log] = desk.runs.glob("*/events.jsonl")
    counts = audit(read(log))
    assert (counts.num_lost, counts.num_repeated) == (0, 0)


def saved_steps(pool):
    return max((each["round"] for each in pool.events("checkpoint")), default=0)
