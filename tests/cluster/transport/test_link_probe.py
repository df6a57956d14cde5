"""The link probe, against a model of TCP in virtual time."""

from collections import deque
from concurrent.futures import Future

import pytest

from coterie.cluster.transport.link_probe import (
    MAX_BUDGET_BYTES,
    LinkEstimate,
    LinkProbe,
    probe_link,
)

SEGMENT_BYTES = 1460


class Tcp:
    """A connection in slow start, over a link whose shaper lets `burst_bytes` pass at once."""

    def __init__(self, mbit_per_s, round_trip_s, burst_bytes=0):
        self.bytes_per_s, self.round_trip_s = mbit_per_s * 1e6 / 8, round_trip_s
        self.burst_s = burst_bytes / self.bytes_per_s
        self.free_s, self.window, self.acks_s = -1e9, 10, deque()

    def echo_s(self, now_s, num_bytes):
        for _ in range(-(-num_bytes // SEGMENT_BYTES)):
            while len(self.acks_s) >= self.window:
                self.allowed_s = self.acks_s.popleft()
                self.window += 1
            start_s = max(now_s, getattr(self, "allowed_s", 0.0))
            self.free_s = max(self.free_s, start_s - self.burst_s)
            self.free_s += min(SEGMENT_BYTES, num_bytes) / self.bytes_per_s
            self.acks_s.append(max(start_s, self.free_s) + self.round_trip_s)
        return self.acks_s[-1] if num_bytes else now_s + self.round_trip_s


def run(link, read_at=lambda arrival_s: arrival_s):
    probe, now_s, arrivals_s, sent_bytes = LinkProbe(), 0.0, deque(), 0
    while not probe.is_done:
        for size in probe.next_sizes(now_s):
            arrivals_s.append(link.echo_s(now_s, size))
            sent_bytes += size
        now_s = max(now_s, read_at(arrivals_s.popleft()))
        probe.add_echo(now_s)
    return probe.estimate(), now_s, sent_bytes


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.004, 0.04, 0.15, 0.6])
@pytest.mark.parametrize("mbit_per_s", [0.5, 10, 100])
@pytest.mark.parametrize("burst_bytes", [0, 16_000])
def test_bandwidth_does_not_depend_on_the_round_trip(mbit_per_s, round_trip_s, burst_bytes):
    link = Tcp(mbit_per_s, round_trip_s, burst_bytes)
    estimate, _, _ = run(link)
    assert estimate.round_trip_s == pytest.approx(round_trip_s)
    assert estimate.bytes_per_s == pytest.approx(link.bytes_per_s, rel=0.15)


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.04])
def test_a_fast_link_gets_few_bytes(round_trip_s):
    link = Tcp(1000, round_trip_s)
    estimate, _, sent_bytes = run(link)
    assert estimate.bytes_per_s == pytest.approx(link.bytes_per_s, rel=0.15)
    assert sent_bytes < min(1.1 * MAX_BUDGET_BYTES, 3e6 + 13 * link.bytes_per_s * round_trip_s)


def test_a_long_link_takes_few_round_trips():
    _, seconds, _ = run(Tcp(100, 0.15))
    assert seconds / 0.15 < 20


@pytest.mark.parametrize("round_trip_s", [0.004, 0.04, 0.15])
@pytest.mark.parametrize("mbit_per_s", [10, 100])
def test_the_pauses_of_a_cpu_quota_hardly_matter(mbit_per_s, round_trip_s):
    def read_at(arrival_s):
        return arrival_s if arrival_s % 0.1 < 0.045 else (arrival_s // 0.1 + 1) * 0.1 + 1e-9

    link = Tcp(mbit_per_s, round_trip_s)
    assert run(link, read_at)[0].bytes_per_s == pytest.approx(link.bytes_per_s, rel=0.25)


def test_a_lost_peer_ends_the_probe():
    def echo(num_bytes):
        done = Future()
        done.set_exception(ConnectionError("lost")) if num_bytes else done.set_result(None)
        return done

    with pytest.raises(ConnectionError, match="lost"):
        probe_link(echo)


def test_real_transfers_correct_a_wrong_estimate_in_both_directions():
    for bytes_per_s in (1e6, 1e8):
        estimate = LinkEstimate(0.15, bytes_per_s)
        for _ in range(12):
            estimate = estimate.corrected(40_000_000, Tcp(100, 0.15).echo_s(0.0, 40_000_000))
        assert estimate.bytes_per_s == pytest.approx(12.5e6, rel=0.3)


def test_slow_start_is_not_mistaken_for_a_slow_link():
    estimate = LinkEstimate(0.15, 12.5e6)
    for num_bytes in (1_000, 100_000, 3_000_000):
        assert estimate.corrected(num_bytes, Tcp(100, 0.15).echo_s(0.0, num_bytes)) == estimate
