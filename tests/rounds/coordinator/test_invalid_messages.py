"""Invalid messages of an admitted agent cost that agent, and never the run."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control.encoding import BadMessage, decode_from_agent

pytestmark = pytest.mark.slow

ints = st.integers(-3, 40) | st.sampled_from([10**18, -(10**18), 2**200])
floats = st.floats(-1.0, 10.0) | st.sampled_from([0.0, float("nan"), float("inf"), -1e300, 1e300])
names = st.sampled_from(["a", "b", "c", "hub", "z", ""])


def fields(kind: str, **values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({"kind": st.just(kind), **values})


def lists(of: st.SearchStrategy[Any], max_size: int = 3) -> st.SearchStrategy[list[Any]]:
    return st.lists(of, max_size=max_size)


reports = fields(
    "round-report",
    group_version=ints,
    first_round=ints,
    last_round=ints,
    cohort=lists(names),
    num_samples=ints,
    num_steps=ints,
    loss=floats,
    compute_s=floats,
    exchange_s=floats,
    regroup_gap_s=floats,
    norms=st.none() | st.tuples(floats, floats, floats, floats, floats),
    digest=st.none() | ints,
    compute_timings=lists(st.tuples(ints, ints, floats)),
    cores=st.none() | floats,
)
readies = fields(
    "task-ready",
    names=st.just(["w"]),
    shapes=lists(ints, 2).map(lambda shape: [shape]),
    num_train=ints,
    needs_closure=st.booleans(),
)
hellos = fields(
    "hello",
    name=st.just("b"),  # the engine sees to it that nobody speaks for others
    pid=ints,
    cores=floats,
    memory_bytes=ints,
    device=st.just("cpu"),
    endpoint=st.text(max_size=4) | st.just("b:1"),
)
invalid_messages: st.SearchStrategy[dict[str, Any]] = st.one_of(
    reports,
    readies,
    hellos,
    fields("heartbeat", computing_s=floats),
    fields(
        "reconnected",
        hello=hellos,
        ready=readies,
        group_version=ints,
        round=ints,
        reports=lists(reports, 2),
    ),
    fields(
        "step-profile",
        timings=lists(st.tuples(ints, floats)),
        fixed_bytes=ints,
        bytes_per_sample=floats,
    ),
    fields("link-measurements", group_version=ints, links=lists(st.tuples(names, floats, floats))),
    fields("host-reachability", hosts=st.dictionaries(names, st.booleans(), max_size=3)),
    fields("round-aborted", group_version=ints),
    fields(
        "group-formed",
        group_version=ints,
        round=ints,
        last_valid_round=ints,
        has_restored_state=st.booleans(),
        seconds=floats,
    ),
    fields(
        "scores",
        round=ints,
        metrics=st.dictionaries(st.sampled_from(["accuracy", "x"]), floats),
        seconds=floats,
    ),
    fields("round-skipped", round=ints, reason=st.text(max_size=4), num_in_a_row=ints),
    fields("rejection", member=names, reason=st.text(max_size=4)),
    fields("state-chunk", ticket=ints, file=names, index=st.just(0), total=st.sampled_from([1, 9])),
    fields("state-copied", ticket=ints, pause_s=floats),
    fields("job-refused", reason=st.text(max_size=4)),
    fields("script-ended-early", reason=st.text(max_size=4)),
)


def deliver(h: Any, name: str, message: dict[str, Any]) -> None:
    """Do as engines do with what an agent has sent."""
    frames = [json.dumps(message).encode(), *([b""] if message["kind"] == "state-chunk" else [])]
    try:
        h.send(name, decode_from_agent(frames))
    except BadMessage as error:
        h.reject(name, str(error))
    if name in h.run.outbox.evicted:
        h.run.outbox.evicted.clear()
        h.kill(name)


@settings(
    max_examples=settings.default.max_examples // 2,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(
    st.booleans(), st.lists(st.tuples(invalid_messages, st.integers(0, 6)), min_size=1, max_size=6)
)
def test_no_message_can_end_the_run(harness, is_early, said):
    h = harness(3, until={"epochs": 2.0})
    h.run.own_agents = ("a", "c")
    h.connect() if is_early else h.run_until_training()
    for message, num_steps in said:
        deliver(h, "b", message)
        for _ in range(num_steps):
            if not h.run.is_done:
                h.step()
    if "b" not in h.run.membership.members and not h.run.has_begun:
        h.connect("b")
    h.run_to_end()
    assert h.run.failure == ""
