"""Requests are distributed by `offload` over the described machines and links."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.capacity.request_placement import describe_placement, place_requests
from coterie.config.cluster import (
    Cluster,
    ClusterLinks,
    LinkSpec,
    MachineSpec,
    PairLinkSpec,
    RequestStream,
    validate_cluster,
)
from coterie.errors import JobError
from coterie.planner.placement.offloading import ServingSite, offload

SECONDS = {"camera": 0.9, "edge": 0.12, "cloud": 0.02}
CAMERAS = Cluster(
    machines=[MachineSpec(name="camera", count=40), MachineSpec(name="edge", count=2, speed=2),
              MachineSpec(name="cloud", speed=9)],
    links=ClusterLinks(
        default=LinkSpec(mbit_per_s=50, latency_ms=40),
        between=[PairLinkSpec(a="camera", b="edge", mbit_per_s=100, latency_ms=2)],
    ),
    requests=RequestStream(asked_by="camera", per_s=0.4, seconds=SECONDS, in_bytes=250_000),
)  # fmt: skip


def asking(**changes: object) -> Cluster:
    assert CAMERAS.requests is not None
    return CAMERAS.model_copy(update={"requests": CAMERAS.requests.model_copy(update=changes)})


def test_requests_queue_at_the_slower_of_machines_and_links() -> None:
    placement = place_requests(CAMERAS)
    by_hand = offload(
        [
            ServingSite("camera", 1 / 0.9, num_sites=40),
            ServingSite("edge", 1 / 0.12, 2 * 0.002 + 2e6 / 100e6, num_sites=2),
            ServingSite(
                "links to cloud", 50e6 / 2e6, 2 * 0.04 + 0.02
            ),  # 40 ms each: the one that waits
        ],
        16.0,
    )
    assert list(placement.fractions.values()) == pytest.approx(list(by_hand.fractions.values()))
    assert (placement.expected_s, placement.no_load_s) == (by_hand.expected_s, by_hand.no_load_s)
    assert [server.is_link_bound for server in placement.servers] == [False, False, True]
    assert placement.utilization(placement.servers[2]) == pytest.approx(
        16 * placement.fractions["cloud"] / 25
    )


def test_clients_that_answer_their_own_requests_transfer_nothing() -> None:
    alone = asking(seconds={"camera": 0.9})
    placement = place_requests(alone)
    assert placement.fractions == {"camera": 1.0}
    assert placement.expected_s == pytest.approx(
        1 / (1 / 0.9 - 0.4)
    )  # forty queues, each of its own
    assert placement.rejected == ()


def test_without_load_the_time_is_the_sum_of_answer_and_transfers() -> None:
    """E[T] = Σ pᵢ · (tᵢ + Σⱼ≠ᵢ tᵢⱼ), where each site needs data from the others."""
    kinds = [MachineSpec(name=name) for name in "abc"]
    between = [
        PairLinkSpec(a=one, b=other, mbit_per_s=8, latency_ms=latency_ms)
        for one, other, latency_ms in (("a", "b", 50), ("a", "c", 100), ("b", "c", 200))
    ]
    needs = dict.fromkeys("abc", 100_000.0)  # 0.1 s on each road
    asked = RequestStream(
        asked_by="a", per_s=0, seconds={"a": 0.9, "b": 0.9, "c": 0.9}, needs=needs
    )
    placement = place_requests(
        Cluster(machines=kinds, links=ClusterLinks(between=between), requests=asked)
    )
    fetched_s = {"a": 0.2 + 0.3, "b": 0.2 + 0.5, "c": 0.3 + 0.5}
    asked_s = {"a": 0.0, "b": 0.1, "c": 0.2}
    moving_s = {server.kind: server.transfer_s for server in placement.servers}
    assert moving_s == pytest.approx({name: fetched_s[name] + asked_s[name] for name in "abc"})
    assert placement.no_load_s == pytest.approx(0.9 + 0.5)


def test_a_single_time_applies_to_a_machine_of_speed_1() -> None:
    with pytest.raises(JobError, match=r"camera has no `speed`, which is needed to scale"):
        place_requests(asking(seconds=0.9))
    timed = [kind.model_copy(update={"speed": kind.speed or 0.5}) for kind in CAMERAS.machines]
    placement = place_requests(asking(seconds=0.9).model_copy(update={"machines": timed}))
    assert [server.answer_s for server in placement.servers] == pytest.approx([1.8, 0.45, 0.1])


def test_no_alternative_is_faster_and_variants_equal_a_new_placement() -> None:
    placement = place_requests(CAMERAS)
    assert all(way.value is None or way.value > placement.expected_s for way in placement.rejected)
    bigger = CAMERAS.with_count("cloud", 2)
    assert bigger is not None
    ways = {way.what: way for way in placement.machine_variants}
    assert ways["one more cloud"].value == place_requests(bigger).expected_s
    last = Cluster(machines=[MachineSpec(name="pc", speed=1)], requests=RequestStream(
        asked_by="pc", per_s=1, seconds=0.5))  # fmt: skip
    assert place_requests(last).machine_variants[-1].refused == "no machine would be left"


def test_a_machine_that_gets_no_requests_is_explained() -> None:
    placement = place_requests(asking(seconds={"camera": 0.001, "edge": 0.12}))
    assert placement.fractions["edge"] == 0
    assert "Because: edge is unused, since it" in "\n".join(describe_placement(placement))


def test_a_placement_is_described_in_sentences() -> None:
    words = list(describe_placement(place_requests(CAMERAS)))
    assert words[0] == (
        "Requests: 16 per second from 40 × camera, with 250,000 bytes per request "
        "and 0 per response."
    )
    assert words[3].endswith("at most 25 per second, limited by its links.")
    assert any(line.startswith("Chosen: edge ") for line in words)
    assert any(line.startswith("Rejected: all on camera: 1.4 s per request, ") for line in words)
    assert any(line.startswith("One more cloud: ") and "faster" in line for line in words)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"per_s": 9},
            r"86.11 requests per second \(camera 44.44, edge 16.67, cloud 25\), .* for 360",
        ),
        ({"per_s": 3, "seconds": {"edge": 0.1}}, r"20 requests per second \(edge 20\), .* for 120"),
    ],
)
def test_too_many_requests_are_refused(changes: dict[str, object], message: str) -> None:
    with pytest.raises(JobError, match=message):
        place_requests(asking(**changes))


def test_a_cluster_without_requests_is_refused() -> None:
    with pytest.raises(JobError, match="describes no requests"):
        place_requests(CAMERAS.model_copy(update={"requests": None}))


ANY = st.sampled_from([1e-300, 1e-9, 0.01, 1.0, 30.0, 1e6, 1e15])


@settings(max_examples=25, deadline=None)
@given(st.data())
def test_any_cluster_gives_a_placement_or_a_job_error(data: st.DataObject) -> None:
    draw = data.draw
    seconds = draw(st.one_of(ANY, st.dictionaries(st.sampled_from("abc"), ANY, min_size=1)))
    described = {
        "machines": [
            {"name": name, "count": draw(st.integers(1, 40)), "speed": draw(ANY)} for name in "abc"
        ],
        "links": {"default": {"mbit_per_s": draw(ANY), "latency_ms": draw(ANY)}},
        "requests": {
            "asked_by": "a",
            "per_s": draw(ANY),
            "seconds": seconds,
            "in_bytes": draw(ANY),
        },
    }
    try:
        placement = place_requests(validate_cluster(described, "cluster.yaml"))
    except JobError:  # and nothing else
        return
    assert sum(placement.fractions.values()) == pytest.approx(1.0)
    assert placement.expected_s > 0
    assert all(placement.utilization(server) <= 1 for server in placement.servers)
    assert "nan" not in " ".join(describe_placement(placement))
