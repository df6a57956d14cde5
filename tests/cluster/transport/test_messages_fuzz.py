"""Any bytes are decoded as a message or raise BadMessage, without taking long."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, get_args

from hypothesis import example, given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import (
    BadMessage,
    decode_from_agent,
    decode_from_coordinator,
    encode,
)

DECODERS: list[Callable[[Sequence[bytes]], Any]] = [decode_from_agent, decode_from_coordinator]
KINDS = [
    kind.model_fields["kind"].default
    for union in (messages.AgentMessage, messages.CoordinatorMessage)
    for kind in get_args(get_args(union)[0])
]
HELLO = messages.Hello(name="a", pid=1, cores=2.0, memory_bytes=9, device="cpu", endpoint="a:1")
READY = messages.TaskReady(names=("w",), shapes=((2, 3),), num_train=9, needs_closure=False)
REPORT = messages.RoundReport(
    group_version=1, first_round=1, last_round=2, cohort=("a", "b"), num_samples=3,
    num_steps=1, loss=0.5, compute_s=0.1, exchange_s=0.1, norms=(1.0, 2.0, 0.5, 8.0, 0.5), digest=7,
)  # fmt: skip
VALID: list[messages.WireMessage] = [
    HELLO,
    READY,
    REPORT,
    messages.Reconnected(
        hello=HELLO, ready=READY, group_version=1, round=2, reports=(REPORT, REPORT)
    ),
    messages.StepProfile(timings=((1, 0.1), (8, 0.2)), fixed_bytes=1, bytes_per_sample=2.0),
    messages.LinkMeasurements(peer="bob", links=(("b", 1e-4, 1e9),)),
    messages.GroupFormed(
        group_version=1, round=2, last_valid_round=3, has_restored_state=True, seconds=0.1,
    ),
    messages.Scores(round=1, metrics={"accuracy": 0.5}, seconds=0.1),
    messages.StateChunk(ticket=1, file="model", index=0, total=2, blob=b"bytes"),
    messages.Heartbeat(computing_s=2.0),
    messages.Membership(version=1, members=("a", "b"), contacts=("a:1", "b:1"), shapes=((2,),),
        names=("w",)),
    messages.Block(
        term=1, first_round=1, data_epoch=0, spans=((0, 8),), shares={"a": 5, "b": 3}, every=1,
        strategy="chain(Reduce())", trust={"b": 0.5},
    ),
    messages.Welcome(job={"name": "x", "deep": [1, {"y": None}]}, num_files=1),
]  # fmt: skip


def decode(frames: Sequence[bytes]) -> None:
    """Decode for both sides; any exception but BadMessage fails the test."""
    for decoder in DECODERS:
        with suppress(BadMessage):
            assert isinstance(decoder(frames), messages.WireMessage)


values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.sampled_from([10**30, -(10**300), 2**63, -1])
    | st.floats()
    | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3)
    ),
    max_leaves=8,
)


@settings(max_examples=150)
@given(st.lists(st.binary(max_size=64), max_size=4))
@example([])
@example([b""])
@example([b"\xff\xfe", b""])
@example([b"[" * 100_000])
@example([b'{"kind":' * 100_000])
@example([b'{"kind":"heartbeat","computing_s":' + b"9" * 100_000 + b"}"])
@example([b'{"kind":"scores","round":1e400,"metrics":{},"seconds":1}'])
@example([b'{"kind":"welcome","job":' + b'{"a":' * 50_000 + b"1" + b"}" * 50_000 + b"}"])
def test_arbitrary_frames_are_rejected(frames: list[bytes]) -> None:
    decode(frames)


@settings(max_examples=150)
@given(st.sampled_from(KINDS), st.dictionaries(st.text(max_size=8), values, max_size=4))
def test_arbitrary_fields_are_rejected(kind: str, fields: dict[str, Any]) -> None:
    decode([json.dumps({"kind": kind, **fields}).encode()])


@settings(max_examples=150)
@given(st.sampled_from(VALID), st.data())
def test_changed_fields_are_rejected_or_valid(
    message: messages.WireMessage, data: st.DataObject
) -> None:
    frames = encode(message)
    fields = json.loads(frames[0])
    for name in data.draw(st.sets(st.sampled_from(sorted(fields)), min_size=1, max_size=3)):
        if data.draw(st.booleans()):
            fields[name] = data.draw(values)
        else:
            del fields[name]
    decode([json.dumps(fields).encode(), *frames[1:]])


@settings(max_examples=250)
@given(st.sampled_from(VALID), st.sampled_from(VALID), st.data())
def test_damaged_frames_are_rejected_or_valid(
    message: messages.WireMessage, other: messages.WireMessage, data: st.DataObject
) -> None:
    frames = [bytearray(frame) for frame in (*encode(message), *encode(other))]
    for _ in range(data.draw(st.integers(1, 6))):
        at = data.draw(st.integers(0, len(frames) - 1))
        frame = frames[at]
        act = data.draw(st.sampled_from(["flip", "cut", "double", "swap", "drop"]))
        if act == "flip" and frame:
            bit = data.draw(st.integers(0, 8 * len(frame) - 1))
            frame[bit // 8] ^= 1 << bit % 8
        elif act == "cut":
            del frame[data.draw(st.integers(0, len(frame))) :]
        elif act == "double":
            frame += bytes(frame)
        elif act == "swap":
            frames.reverse()
        elif len(frames) > 1:
            del frames[at]
    decode([bytes(frame) for frame in frames])
    decode([bytes(frame) for frame in frames[:1]])
