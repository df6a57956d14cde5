"""Checks the switch's decisions in virtual time."""

import pytest

from benchmarks.testbed.switch import HEADER_BYTES, Port, Switch, mac_address


def frame(target, num_bytes=1000, number=0):
    mac = b"\xff" * 6 if target is None else mac_address(target)
    return bytes(HEADER_BYTES) + mac + number.to_bytes(num_bytes - 6, "big")


def deliveries(switch):
    found = []
    while (now_s := switch.next_s()) is not None:
        found += [(now_s, target, sent) for target, sent in switch.arrivals(now_s)]
    return found


@pytest.mark.parametrize("slow_port", [0, 1])
def test_the_slower_link_sets_the_rate_and_its_queue_drops_the_rest(slow_port):
    ports = [Port(), Port()]
    ports[slow_port].seconds_per_byte, ports[slow_port].queue_s = 1e-3, 4.5
    switch = Switch(ports)
    for _ in range(20):
        switch.accept(10.0, 0, frame(1))
    times_s = [at_s for at_s, _, _ in deliveries(switch)]
    assert times_s == ([11, 12, 13, 14, 15] if slow_port == 0 else [10, 11, 12, 13, 14, 15])
    assert ports[1].received_bytes == 1000 * len(times_s)


def test_two_senders_share_the_receivers_link():
    switch = Switch([Port(seconds_per_byte=1e-3, queue_s=100) for _ in range(3)])
    for source in (0, 1) * 5:
        switch.accept(0.0, source, frame(2))
    assert [at_s for at_s, _, _ in deliveries(switch)] == list(range(1, 11))


def test_jitter_delays_frames_without_reordering_them():
    switch = Switch([Port(delay_s=1.0, jitter_s=0.5), Port()])
    sent = [frame(1, number=number) for number in range(100)]
    for number, each in enumerate(sent):
        switch.accept(number / 10, 0, each)
    arrived = deliveries(switch)
    delays_s = [at_s - number / 10 for number, (at_s, _, _) in enumerate(arrived)]
    assert [each for _, _, each in arrived] == sent
    assert 1.0 <= min(delays_s) < 1.2 < 1.4 < max(delays_s) <= 1.5


@pytest.mark.parametrize("source", [0, 1])
def test_loss_applies_in_each_direction(source):
    switch = Switch([Port(loss=0.1), Port()])
    for _ in range(2000):
        switch.accept(0.0, source, frame(1 - source, 10))
    assert len(deliveries(switch)) == pytest.approx(1800, abs=50)


def test_a_broadcast_reaches_every_other_port_that_is_not_cut():
    switch = Switch([Port(), Port(), Port(is_cut=True), Port()])
    switch.accept(0.0, 0, frame(None))
    switch.accept(0.0, 2, frame(None))
    assert [target for _, target, _ in deliveries(switch)] == [1, 3]
