"""Messages survive encoding, and everything else is rejected."""

from __future__ import annotations

import json
import math
import pickle
import random
from collections.abc import Callable
from typing import Any, get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coterie.cluster.transport.control.encoding import (
    BadMessage,
    decode_from_agent,
    decode_from_coordinator,
    encode,
)
from coterie.cluster.transport.control.file_offers import (
    FileOffer,
    OfferClosed,
    OfferWeights,
    PieceRequest,
)
from coterie.cluster.transport.control.messages import (
    AffinityReport,
    AgentMessage,
    AssignLearners,
    BatchDivision,
    Block,
    ChangedVariables,
    ChunksHeld,
    CodeRaised,
    CoordinatorMessage,
    DataWarning,
    DeliverSigterm,
    Dismissal,
    EndBlocks,
    EndProbe,
    EpochOrder,
    Evaluate,
    FinishSync,
    Goodbye,
    GradientsChecked,
    GroupFormed,
    Heartbeat,
    Hello,
    HoldRounds,
    HostReachability,
    Introduction,
    JobRefused,
    LearnerProgress,
    LeaveRequest,
    LinkMeasurements,
    Membership,
    MovePrepared,
    OfferEpoch,
    PrepareMove,
    ProbeHosts,
    ProbeLink,
    ProbeSteps,
    Realign,
    Reconnected,
    Rejection,
    RestartNeeded,
    RoundAborted,
    RoundReport,
    RoundsHeld,
    RoundSkipped,
    RunFailed,
    Scores,
    ScriptEndedEarly,
    ScriptOutput,
    SendState,
    SetAside,
    SharedValue,
    StateChunk,
    StateCopied,
    StepLoss,
    StepProfile,
    Stop,
    TaskCapabilities,
    TaskReady,
    TrackersWanted,
    TransferOutcome,
    UserEpochStarted,
    UserLoopEnded,
    WeightsUsed,
    Welcome,
    WhoAreYou,
    WireMessage,
)
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.cluster.transport.control.step_losses import StepPart
from coterie.errors import TrainingError
from coterie.leases import cut_block

Decode = Callable[[list[bytes]], Any]

STATE = StateChunk(ticket=3, file="model.safetensors", index=1, total=2, blob=b"\x00weights\xff")
HELLO = Hello(
    name="ann", pid=7, cores=1.5, memory_bytes=1 << 40, device="cpu", endpoint="10.0.0.1:1"
)
READY = TaskReady(names=("w", "scale"), shapes=((2, 3), ()), num_train=60_000, needs_closure=False)
REPORT = RoundReport(
    group_version=2,
    first_round=1,
    last_round=2,
    cohort=("ann", "bob"),
    num_samples=96,
    num_steps=2,
    loss=0.1,
    compute_s=1 / 3,
    exchange_s=0.0,
    regroup_gap_s=2.5,
    norms=(4.0, 1 / 3, -1e-9, 96.0, 0.75),
    digest=1 << 55,
)
FROM_AGENT: list[WireMessage] = [
    HELLO,
    READY,
    JobRefused(reason="no such dataset"),
    Heartbeat(computing_s=0.25),
    StepProfile(timings=((8, 0.25), (64, 1e-9)), fixed_bytes=4, bytes_per_sample=0.5),
    HostReachability(hosts={"10.0.0.2/0f1e2d3c": True, "10.0.0.3/4b5a6978": False}),
    LinkMeasurements(peer="bob", links=(("bob", 1e-4, 1.25e8),)),
    RoundAborted(group_version=1),
    GroupFormed(
        group_version=2, round=17, last_valid_round=19, has_restored_state=True, seconds=0.125
    ),
    REPORT,
    Reconnected(hello=HELLO, ready=READY, group_version=2, round=2, reports=(REPORT, REPORT)),
    RoundSkipped(round=4, reason="expected a finite loss, found nan", num_in_a_row=2),
    GradientsChecked(slopes=(1.0, -0.5)),
    Rejection(member="ann", reason="expected 8 values, found 9"),
    StateCopied(ticket=3, pause_s=0.25),
    FileOffer(token="a" * 32, file="model", ticket=3, num_pieces=1, pieces=(("0" * 64, 8),)),
    Scores(round=3, metrics={"accuracy": 0.97}, seconds=0.5),
    RunFailed(reason="the loss is not finite – lower the rate"),
    STATE,
    UserEpochStarted(data_epoch=2),
    UserLoopEnded(),
    ScriptEndedEarly(reason="the script raised KeyError", output="Traceback"),
    RestartNeeded(reason="A step would count twice."),
    ChangedVariables(names=("total",)),
    MovePrepared(num_steps_left=3, digests={"log.csv": "0"}),
    StepLoss(parts=(StepPart(step=3, start=0, stop=0.5, weight=8.0, means={"loss": 0.5}),)),
    WeightsUsed(needs_restart=True),
    RoundsHeld(group_version=2, last_round=7),
    ScriptOutput(text="epoch 1: 0.93"),
    DataWarning(text="ink is left out"),
    ChunksHeld(chunks=(0, 7)),
    Goodbye(),
    LeaveRequest(),
    SharedValue(key="seed", value="7"),
    BatchDivision(cuts="never", num_parts=2),
    ScriptBarriers(epoch_steps=10, interval_steps=(4,)),
    EpochOrder(data_epoch=1, digest=7),
    TrackersWanted(trackers=["tensorboard"]),
    CodeRaised(reason="ValueError: no", place="task.py:3"),
]
BLOCK = Block(
    term=2,
    first_round=5,
    data_epoch=1,
    spans=((0, 40), (90, 100)),
    shares={"ann": 6, "bob": 2},
    every=3,
    strategy="chain(Reduce())",
    epoch_loss=0.3,
    trust={"bob": 0.25},
    digest=True,
)
FROM_COORDINATOR: list[WireMessage] = [
    Welcome(job={"name": "x", "until": {"epochs": 1.5}, "task": [None, True]}, num_files=2),
    Welcome(job={}, code_digests={"nets.py": "0f"}, source_files={"nets.py": "x = '\u00e9'\n"}),
    WhoAreYou(),
    EndProbe(),
    ProbeSteps(batch_sizes=(8, 64), seconds=0.5),
    ProbeHosts(endpoints={"10.0.0.2/0f1e2d3c": "10.0.0.2:4123"}),
    Membership(
        version=2, members=("ann", "bob"), contacts=("10.0.0.1:1", "10.0.0.2:1"), at_once=True
    ),
    ProbeLink(peer="b", contact="10.0.0.2:4123"),
    Introduction(contact="10.0.0.1:4123"),
    SetAside(reason="Its connection to b has failed.", retry_s=5.0),
    BLOCK,
    FinishSync(group_version=2),
    HoldRounds(group_version=2),
    EndBlocks(last_round=7),
    Realign(group_version=2, source="ann", targets=("bob",), tensors={0: 0.5, 3: 0.0}),
    Evaluate(group_version=2),
    OfferEpoch(group_version=2, data_epoch=3, epoch_loss=0.5),
    PrepareMove(group_version=2, task="check", goes_home=False),
    SendState(group_version=2, ticket=7, includes_model=True),
    PieceRequest(token="a" * 32, indices=(0, 2), chunk_bytes=4096),
    OfferClosed(token="a" * 32),
    OfferWeights(group_version=2),
    Stop(reason="done"),
    Dismissal(),
    DeliverSigterm(),
    STATE,
    Heartbeat(),
    SharedValue(key="seed", value="7"),
]
ENCODED = [(decode_from_agent, m) for m in FROM_AGENT]
ENCODED += [(decode_from_coordinator, m) for m in FROM_COORDINATOR]

every_message = pytest.mark.parametrize(
    ("decode", "message"),
    ENCODED,
    ids=[f"{d.__name__.removeprefix('decode_')}-{type(m).__name__}" for d, m in ENCODED],
)
both_ends = pytest.mark.parametrize("decode", [decode_from_agent, decode_from_coordinator])


def messages_of(side: Any) -> set[type]:
    union, _ = get_args(side)
    return set(get_args(union))


def with_fields(message: WireMessage, **fields: Any) -> list[bytes]:
    """The frames of a message with some fields replaced, as another program could."""
    head, *rest = encode(message)
    return [json.dumps({**json.loads(head), **fields}).encode(), *rest]


@every_message
def test_messages_survive_encoding(decode: Decode, message: WireMessage) -> None:
    decoded = decode(encode(message))
    assert type(decoded) is type(message)
    assert decoded == message


def test_every_kind_of_message_is_tested() -> None:
    assert {type(m) for m in FROM_AGENT} == messages_of(AgentMessage)
    assert {type(m) for m in FROM_COORDINATOR} == messages_of(CoordinatorMessage)


@given(st.integers(0, (1 << 62) - 1), st.dictionaries(st.text(), st.floats()))
@example(1, {"loss": math.inf, "": -math.inf, "x": math.nan})
def test_all_numbers_and_texts_survive_encoding(number: int, metrics: dict[str, float]) -> None:
    scores = Scores(round=number, metrics=metrics, seconds=0.5)
    assert repr(decode_from_agent(encode(scores))) == repr(scores)  # NaN equals no NaN


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        (HELLO, {"cores": 0.0}),
        (HELLO, {"memory_bytes": -1}),
        (HELLO, {"endpoint": "10.0.0.1"}),
        (HELLO, {"endpoint": "10.0.0.1:port"}),
        (READY, {"num_train": 0}),
        (READY, {"shapes": [[-2, 3], []]}),
        (REPORT, {"num_samples": -1}),
        (REPORT, {"compute_s": math.nan}),
        (REPORT, {"cores": math.inf}),
        (REPORT, {"last_round": 1 << 200}),
        (FROM_AGENT[4], {"timings": [[8, 0.0]]}),  # a speed without end
        (FROM_AGENT[4], {"timings": [[0, 0.25]]}),
        (FROM_AGENT[6], {"links": [["bob", 1e-4, 0.0]]}),
        (STATE, {"file": "state/../../ann"}),
        (STATE, {"file": "/etc/passwd"}),
        (STATE, {"file": ""}),
    ],
    ids=str,
)
def test_figures_and_paths_that_cannot_be_are_rejected(
    message: WireMessage, fields: dict[str, Any]
) -> None:
    (name,) = fields
    with pytest.raises(BadMessage, match=name):
        decode_from_agent(with_fields(message, **fields))


def test_a_message_that_is_too_large_is_not_sent() -> None:
    with pytest.raises(
        TrainingError, match="SharedValue message of 9 MB exceeds the limit of 8 MB"
    ):
        encode(SharedValue(key="a", value="x" * (9 << 20)))


def test_values_of_a_job_keep_their_types() -> None:
    job = {"lr": math.inf, "word": "Infinity", "num": 1, "real": 1.0, "none": None}
    decoded = decode_from_coordinator(encode(Welcome(job=job))).job
    assert decoded == job
    assert [type(value) for value in decoded.values()] == [type(value) for value in job.values()]


@given(st.binary())
def test_state_bytes_survive_encoding(blob: bytes) -> None:
    message = STATE.model_copy(update={"blob": blob})
    assert decode_from_agent(encode(message)) == message


def test_a_block_gives_the_same_leases_after_encoding() -> None:
    decoded = decode_from_coordinator(encode(BLOCK))
    assert decoded.rounds == cut_block(BLOCK.spans, BLOCK.shares, BLOCK.every)
    assert list(decoded.shares) == list(BLOCK.shares), "leases follow the order of the shares"


@every_message
def test_unknown_fields_are_rejected(decode: Decode, message: WireMessage) -> None:
    with pytest.raises(BadMessage, match="unknown"):
        decode(with_fields(message, unknown=1))


@every_message
def test_missing_fields_are_rejected(decode: Decode, message: WireMessage) -> None:
    for name, field in type(message).model_fields.items():
        if not field.is_required():
            continue
        head, *rest = encode(message)
        fields = json.loads(head)
        del fields[name]
        with pytest.raises(BadMessage, match=name):
            decode([json.dumps(fields).encode(), *rest])


@pytest.mark.parametrize(
    "fields",
    [
        {"pid": "7"},
        {"pid": 7.0},
        {"pid": True},
        {"pid": None},
        {"cores": "1.5"},
        {"name": 7},
        {"name": ["ann"]},
        {"memory_bytes": {}},
    ],
    ids=str,
)
def test_values_of_similar_types_are_rejected(fields: dict[str, Any]) -> None:
    (name,) = fields
    with pytest.raises(BadMessage, match=name):
        decode_from_agent(with_fields(HELLO, **fields))


def test_each_side_accepts_only_messages_of_the_other() -> None:
    both = messages_of(AgentMessage) & messages_of(CoordinatorMessage)
    assert both == {StateChunk, Heartbeat, SharedValue}
    for decode, messages in (
        (decode_from_agent, FROM_COORDINATOR),
        (decode_from_coordinator, FROM_AGENT),
    ):
        for message in messages:
            if type(message) not in both:
                with pytest.raises(BadMessage, match=r"kind|tag"):
                    decode(encode(message))


@every_message
def test_a_wrong_number_of_frames_is_rejected(decode: Decode, message: WireMessage) -> None:
    frames = encode(message)
    with pytest.raises(BadMessage):
        decode(frames[:-1])
    with pytest.raises(BadMessage, match=f"{message.kind} message .* frames"):  # type: ignore[attr-defined]
        decode([*frames, b""])


@pytest.mark.parametrize(("index", "total"), [(2, 2), (-1, 2), (0, 0), (0, -1)])
def test_an_invalid_chunk_index_is_rejected(index: int, total: int) -> None:
    with pytest.raises(BadMessage):
        decode_from_agent(with_fields(STATE, index=index, total=total))


@both_ends
@given(frames=st.lists(st.binary(), max_size=3))
@example(frames=[])
@example(frames=[b"[" * 100_000])
@example(frames=[b'{"kind":"heartbeat"'])
@example(frames=[b'{"kind":"\xff"}'])
@example(frames=[b'{"kind":"round-aborted","group_version":' + b"9" * 10_000 + b"}"])
@example(frames=[b"null"])
def test_arbitrary_bytes_raise_only_bad_message(decode: Decode, frames: list[bytes]) -> None:
    with pytest.raises(BadMessage):
        decode(frames)


@given(
    st.integers(0, len(FROM_AGENT) - 1), st.randoms(use_true_random=False), st.binary(max_size=4)
)
def test_damaged_messages_raise_only_bad_message(
    which: int, rng: random.Random, damage: bytes
) -> None:
    head, *rest = encode(FROM_AGENT[which])
    at = rng.randrange(len(head))
    damaged = head[:at] + damage + head[at + len(damage) :]
    try:
        decoded = decode_from_agent([damaged, *rest])
    except BadMessage:
        return
    assert type(decoded) in messages_of(AgentMessage)


class Trap:
    sprung = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return setattr, (Trap, "sprung", 1)


@both_ends
def test_pickles_are_never_loaded(decode: Decode) -> None:
    trap = pickle.dumps(Trap())
    with pytest.raises(BadMessage):
        decode([trap])
    head, _ = encode(STATE)
    assert decode([head, trap]).blob == trap
    assert Trap.sprung == 0


def test_error_messages_are_short() -> None:
    with pytest.raises(BadMessage) as refusal:
        decode_from_agent([b'{"kind":"hello","name":' + b"9" * 100_000 + b"}"])
    assert len(str(refusal.value)) < 300


SENT = [
    TaskCapabilities(step_s={"greek": 0.1}, refused={"latin": "no data"}, holds={"greek": 7}),
    TransferOutcome(pupil="bob", teacher="ann", currency="labels", num_bytes=9, num_steps=4,
        reason="no"),
    AffinityReport(pupil="bob", num_steps=30, affinities={"ann": (0.5, 0.1)}),
    LearnerProgress(
        pupil="bob", num_steps=4, num_samples=8, data_epoch=0, num_epochs=0.5, loss=float("nan"),
    ),
]  # fmt: skip


@pytest.mark.parametrize("message", SENT, ids=lambda message: message.kind)
def test_messages_from_agents_survive_encoding(message: TaskCapabilities) -> None:
    read = decode_from_agent(encode(message))
    assert encode(read) == encode(message)


def test_assignments_survive_encoding() -> None:
    assignment = AssignLearners(
        students={"greek": 40}, groups=(("greek", "latin"),), store_address="h:1#k"
    )
    assert decode_from_coordinator(encode(assignment)) == assignment


@pytest.mark.parametrize(
    "frame",
    [
        b'{"kind":"task-capabilities","step_s":{"greek":-1.0}}',
        b'{"kind":"task-capabilities","step_s":{"greek":NaN}}',
        b'{"kind":"transfer-outcome","pupil":"bob"}',
        b'{"kind":"assign-learners","students":{}}',
        b'{"kind":"state-sent","pupil":"bob","num_steps":-1}',
        b'{"kind":"affinity-report","pupil":"bob","num_steps":1,"affinities":{"ann":[1]}}',
    ],
)
def test_invalid_messages_are_rejected(frame: bytes) -> None:
    with pytest.raises(BadMessage):
        decode_from_agent([frame])
