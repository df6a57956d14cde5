"""Files are the same after splitting and assembling, in any order of chunks."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.control.file_chunks import CHUNK_BYTES, FileAssembler, split_file
from coterie.cluster.transport.control.messages import StateChunk


@pytest.mark.parametrize(
    ("size", "sizes"),
    [
        (0, [0]),
        (1, [1]),
        (CHUNK_BYTES, [CHUNK_BYTES]),
        (2 * CHUNK_BYTES + 1, [CHUNK_BYTES, CHUNK_BYTES, 1]),
    ],
)
def test_a_file_is_split_into_chunks(size: int, sizes: list[int]) -> None:
    chunks = list(split_file(3, "model", bytes(size)))
    assert [len(chunk.blob) for chunk in chunks] == sizes
    assert [(p.index, p.total, p.ticket) for p in chunks] == [
        (i, len(sizes), 3) for i in range(len(sizes))
    ]


@given(st.lists(st.integers(0, 2 * CHUNK_BYTES) | st.sampled_from([0, CHUNK_BYTES]), max_size=4))
def test_several_buffers_are_split_like_one(sizes: list[int]) -> None:
    buffers = [memoryview(random.Random(i).randbytes(size)) for i, size in enumerate(sizes)]
    whole = b"".join(buffers)
    assert list(split_file(3, "model", *buffers)) == list(split_file(3, "model", whole))
    assert b"".join(chunk.blob for chunk in split_file(3, "model", *buffers)) == whole


FILES = {"a": random.Random(0).randbytes(2 * CHUNK_BYTES + 77), "b": b"", "c": b"short"}
CHUNKS = [chunk for file, data in FILES.items() for chunk in split_file(0, file, data)]


@given(st.permutations(CHUNKS))
def test_chunks_can_arrive_in_any_order(order: list[StateChunk]) -> None:
    assembly = FileAssembler()
    for num, chunk in enumerate(order, start=1):
        seen = {p.file: sum(q.file == p.file for q in order[:num]) for p in order[:num]}
        assembly.add(chunk)
        assert {file for file, n in seen.items() if n == chunk_count(file)} == set(assembly.files)
    assert assembly.files == FILES


def chunk_count(file: str) -> int:
    return sum(chunk.file == file for chunk in CHUNKS)


def test_repeated_chunks_count_once() -> None:
    first, second, third = split_file(0, "a", FILES["a"])
    assembly = FileAssembler()
    for chunk in (first, first, second, second):
        assembly.add(chunk)
        assert assembly.files == {}
    assembly.add(third)
    assert assembly.files == {"a": FILES["a"]}


def test_files_with_the_same_name_are_not_mixed() -> None:
    long, short = (
        list(split_file(0, "a", FILES["a"])),
        StateChunk(ticket=0, file="a", index=0, total=2),
    )
    assembly = FileAssembler()
    for chunk in (long[0], short, long[2]):
        assembly.add(chunk)
        assert assembly.files == {}
    assembly.add(long[1])
    assert assembly.files == {"a": FILES["a"]}
