import contextlib
import random

import numpy as np
import pytest

from coterie.sync.privacy.secure_sum import (
    PHASES,
    ProtocolError,
    RoundAbandoned,
    SumClient,
    SumServer,
)


def run(names, change, length=5):
    """The survivors of a sum, checked; `change` returns another reply, or None for silence."""
    rng = np.random.default_rng(0)
    values = {name: rng.integers(-(2**63), 2**63, length) for name in names}
    clients, server = {name: SumClient(values[name]) for name in names}, SumServer(names, length)
    for phase in PHASES:
        for name, request in server.requests().items():
            with contextlib.suppress(ProtocolError):
                if (reply := change(phase, name, clients[name].answer(request))) is not None:
                    server.accept(name, reply)
                    server.accept(name, reply)  # a retry does not count twice
        server.close_phase()
    assert np.array_equal(server.unmask(), sum(values[name] for name in server.survivors))
    return "".join(server.survivors)


def only(phase, names, change):
    return lambda now, name, reply: change(reply) if now == phase and name in names else reply


@pytest.mark.parametrize("phase", PHASES)
def test_three_of_ten_may_drop_out_and_four_may_not(phase):
    survivors = run("abcdefghij", only(phase, "aej", lambda reply: None), length=20_000)
    assert survivors == ("abcdefghij" if phase == "unmask" else "bcdfghi")
    with pytest.raises(RoundAbandoned, match=f"only 6 of 10 .* '{phase}', but 7 are needed"):
        run("abcdefghij", only(phase, "abej", lambda reply: None))


def test_dropouts_in_different_phases():
    gone = {"b": "shares", "e": "masked", "a": "unmask"}
    assert run("abcdefghij", lambda p, n, reply: None if gone.get(n) == p else reply) == "acdfghij"


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("change", [lambda r: b"", lambda r: r[:-1], lambda r: r + r])
def test_a_malformed_reply_is_a_dropout(phase, change):
    assert run("abcd", only(phase, "a", change)) == ("abcd" if phase == "unmask" else "bcd")


def test_a_key_of_low_order_is_a_dropout():
    assert run("abcd", only("keys", "a", lambda reply: bytes(len(reply)))) == "bcd"


def garble_rows(reply, num_rows=4):
    stride, rng = len(reply) // num_rows, random.Random(0)
    return bytes(rng.randrange(256) if at % stride else byte for at, byte in enumerate(reply))


def test_false_revealed_shares_are_left_out():
    assert run("abcd", only("unmask", "a", garble_rows)) == "abcd"


@pytest.mark.parametrize(
    "change", [only("shares", "b", garble_rows), only("keys", "b", lambda r: r[:64] + bytes(32))]
)
def test_a_dealer_of_false_shares_is_named(change):
    with pytest.raises(RoundAbandoned) as caught:
        run("abcd", change)
    assert caught.value.culprit == "b"


def test_one_liar_gets_nobody_else_blamed():
    with pytest.raises(RoundAbandoned) as caught:
        run("abc", only("unmask", "b", lambda reply: garble_rows(reply, 3)))
    assert caught.value.culprit is None
