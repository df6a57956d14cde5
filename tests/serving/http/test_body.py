"""Bodies are read within limits, and what is held is counted until it is released."""

from __future__ import annotations

import asyncio
import tracemalloc
import zlib

import pytest

from coterie.serving.http.body import BodyReader
from coterie.serving.http.response import ClientLeft, EarlyRefusal, Refusal


def read(reader, chunks, headers=(), is_whole=True):
    messages = [{"type": "http.request", "body": c, "more_body": True} for c in chunks]
    messages[-1]["more_body"] = not is_whole
    messages.append({"type": "http.disconnect"})

    async def receive():
        return messages.pop(0)

    return bytes(asyncio.run(reader.read(dict(headers), receive)))


def test_a_body_in_parts_is_held_until_it_is_released():
    reader = BodyReader(10, 100)
    body = read(reader, [b"ab", b"cd"])
    assert (body, reader.held_bytes) == (b"abcd", 4)
    reader.release(body)
    assert reader.held_bytes == 0


@pytest.mark.parametrize(
    ("chunks", "headers", "status"),
    [
        ([b""], {b"content-length": b"11"}, 413),  # before a byte of it is read
        ([b"123456", b"123456"], {}, 413),
        ([zlib.compress(b"0" * 11)], {b"content-encoding": b"deflate"}, 413),
        ([b"not compressed"[:9]], {b"content-encoding": b"gzip"}, 400),
        ([b"abc"], {b"content-encoding": b"br"}, 415),
    ],
)
def test_what_cannot_be_read_is_refused_and_not_held(chunks, headers, status):
    reader = BodyReader(10, 100)
    with pytest.raises(Refusal) as refused:
        read(reader, chunks, headers)
    assert (refused.value.status, reader.held_bytes) == (status, 0)


def test_bodies_wait_elsewhere_when_too_much_is_held():
    reader = BodyReader(10, 12)
    read(reader, [b"12345678"])
    with pytest.raises(EarlyRefusal) as refused:
        read(reader, [b"1234", b"5678", b""])
    assert (refused.value.status, reader.held_bytes) == (503, 8)
    assert (b"retry-after", b"1") in refused.value.headers


def test_a_client_that_leaves_midway_leaves_nothing_behind():
    reader = BodyReader(10, 100)
    with pytest.raises(ClientLeft):
        read(reader, [b"ab", b"cd"], is_whole=False)
    assert reader.held_bytes == 0


def test_a_body_without_length_takes_no_memory_until_it_is_known_to_fit():
    reader, chunk = BodyReader(16 << 20, 1 << 30), bytes(range(256)) * 256
    snapshots = []

    async def receive():
        if reader.held_bytes == 240 * len(chunk):
            snapshots.append(tracemalloc.take_snapshot())
        return {"type": "http.request", "body": chunk, "more_body": True}

    tracemalloc.start()
    with pytest.raises(EarlyRefusal):
        asyncio.run(reader.read({}, receive))
    tracemalloc.stop()
    # The peak of the process would include the threads that other tests have left.
    own = [tracemalloc.Filter(True, name) for name in ("*body.py", "*tempfile.py")]
    assert sum(each.size for each in snapshots[0].filter_traces(own).traces) < 4 << 20
    assert read(reader, [chunk] * 40) == chunk * 40
