"""The data source has many requests open at once, and reads a user's dataset on one thread."""

from __future__ import annotations

import queue
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pytest

from coterie.cluster.transport.fetch.source_pipe import read_message
from coterie.engines.processes.data_source import SourcePipes
from coterie.launch.processes import data_source
from coterie.tasks.sharing.codec import decode, encode
from coterie.tasks.sharing.loading import LoadedData
from tests.support.shared_datasets import Computed


@pytest.fixture
def source(monkeypatch):
    """A server in this process, whose two datasets call `on_read` for each sample."""
    monkeypatch.setattr(data_source, "os", SimpleNamespace(_exit=sys.exit))
    made = SimpleNamespace(on_read=lambda index: None)
    users, ours = (Computed(lambda index: made.on_read(index) or index) for _ in range(2))
    ours.reads_in_threads = True
    near, far = socket.socketpair()
    with near, far, far.makefile("rb") as requests, far.makefile("wb") as responses:
        server = data_source.SourceServer(requests, responses, num_threads=2)
        server.source.load("data", lambda: LoadedData([users, ours]))
        address = {"key": "data", "digest": server.source.descriptions["data"]["digest"]}
        made.server = server
        made.pipes = SourcePipes(near.makefile("wb"), near.makefile("rb"), lambda: True)

        def serve():
            with suppress(SystemExit):
                server.serve(is_complete=True)

        def request(part, index, is_prefetch=False):
            wanted = {"part": part, "indices": np.array([index]), "rng_states": None}
            response = made.pipes.request(encode(address | wanted | {"is_prefetch": is_prefetch}))
            return decode(decode(response)["samples"])

        (thread := threading.Thread(target=serve)).start()
        with ThreadPoolExecutor(4) as threads:
            made.request = lambda *given: threads.submit(request, *given)
            yield made
        near.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_our_datasets_are_read_on_several_threads(source):
    both = threading.Barrier(2, timeout=60)
    source.on_read = lambda index: both.wait() * 0
    responses = [source.request(1, index) for index in (5, 6)]
    assert [each.result() for each in responses] == [5, 6]


def test_a_users_dataset_is_read_on_one_thread_with_urgent_requests_first(source, monkeypatch):
    reads, gate, queued = [], threading.Event(), queue.Queue()
    enqueue = source.server._enqueue
    monkeypatch.setattr(source.server, "_enqueue", lambda *given: queued.put(enqueue(*given)))

    def on_read(index):
        reads.append((index, threading.get_ident()))
        assert gate.wait(60)

    source.on_read = on_read
    responses = []
    for index, is_prefetch in ((1, False), (2, True), (3, True), (4, False)):
        responses.append(source.request(0, index, is_prefetch))
        queued.get(timeout=60)
    gate.set()
    assert [each.result() for each in responses] == [1, 2, 3, 4]
    assert [index for index, _ in dict.fromkeys(reads)] == [1, 4, 2, 3]


def test_an_invalid_request_does_not_end_the_source(source):
    assert "invalid" in decode(source.pipes.request(b"nonsense"))["error"]
    assert source.request(0, 7).result() == 7


def test_open_requests_end_with_the_source():
    near, far = socket.socketpair()
    with near, ThreadPoolExecutor(2) as threads:
        pipes = SourcePipes(near.makefile("wb"), near.makefile("rb"), lambda: True)
        responses = [threads.submit(pipes.request, body) for body in (b"a", b"b")]
        with far, far.makefile("rb") as requests:
            assert {read_message(requests)[1] for _ in responses} == {b"a", b"b"}
        assert [each.result() for each in responses] == [b"", b""]
    assert pipes.request(b"c") == b""
