"""Replicas and all kinds of stages recover in the same way, whether they are local or joined."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import psutil
import pytest

from coterie.errors import EXIT_FAILED
from tests.support import pools

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# The test checks that the owner of replicas does not import torch.
REPLICAS = pytest.param(pools.Replicas, marks=pytest.mark.cold)
STAGES = (pools.PredictionStages, pools.GenerationStages, pools.TrainingStages)


@pytest.mark.parametrize("kind", [REPLICAS, *STAGES])
def test_agents_join_update_and_recover(desk, kind):
    """The steps share their processes, because starting them takes most of the time."""
    pool = kind(desk)
    with arriving(pool, pool.local_name, "joined"):
        pool.start_joined()
        pool.start_owner()
    pool.update()
    for place in ("local", "joined"):
        kill(pool, place)
        hang(pool, place)
    crash_owner(pool)
    pool.update()
    if kind is pools.Replicas:
        libraries = [each.path for each in psutil.Process(pool.owner.pid).memory_maps()]
        assert not any("libtorch" in path for path in libraries)
    stop(pool)


def kill(pool, place):
    name, process = pool.agent(place)
    with under_load(pool.check), replacing(pool, name, -signal.SIGKILL):  # No request may fail.
        process.kill()


def hang(pool, place):
    name, process = pool.agent(place)
    with under_load(pool.works), replacing(pool, name, EXIT_FAILED):
        process.send_signal(signal.SIGUSR2)


def crash_owner(pool):
    with arriving(pool, pool.local_name, "joined"):
        children = pool.children()
        for process in (pool.owner, *children):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        pool.owner.wait()
        pool.start_owner()
    assert "has restarted" in pool.output("joined")


def stop(pool):
    _, local = pool.agent("local")
    pool.owner.terminate()
    exit_code = pool.owner.wait(pools.PATIENCE_S)
    assert exit_code == 0 or isinstance(pool, pools.TrainingStages)  # Its run is unfinished.
    assert pool.joined.wait(pools.PATIENCE_S) == 0
    assert pool.output("joined").endswith("has ended\n")
    # After a crash of its owner, it is an orphan, which the system may reap much later.
    assert not local.is_running() or local.status() == psutil.STATUS_ZOMBIE


@contextmanager
def arriving(pool, *names):
    """Wait after the block until these agents have arrived anew, and the results are right."""
    before = {name: pool.num_arrivals(name) for name in names}
    yield
    pool.wait_until(lambda: all(pool.num_arrivals(name) > before[name] for name in names))
    pool.wait_until(pool.works)


@contextmanager
def replacing(pool, name, exit_code):
    """Expect the block to end an agent. The pool restarts a local one, and its user any other."""
    num_losses = pool.count(name, "lost")
    with arriving(pool, name):
        yield
        pool.wait_until(lambda: pool.count(name, "lost") > num_losses)
        if name == "joined":
            assert pool.joined.wait(pools.PATIENCE_S) == exit_code
            pool.start_joined()


@contextmanager
def under_load(request):
    is_over = threading.Event()

    def client():
        while not is_over.wait(0.02):
            request()

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(client) for _ in range(2)]
        try:
            yield
        finally:
            is_over.set()
    for each in clients:
        each.result()
