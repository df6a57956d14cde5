"""Addresses are HOST:PORT; anything else is refused with one short sentence."""

from __future__ import annotations

import socket
import threading
import time

import pytest

from coterie.errors import JobError, JoinError
from coterie.machine.network import addresses as local_address
from coterie.machine.network.addresses import (
    address_towards,
    dial,
    parse_join_address,
    parse_listen_address,
)

INVALID = {
    "no port": ("192.0.2.7", "is not HOST:PORT with a port from"),
    "a word as port": ("lab:http", "is not HOST:PORT with a port from"),
    "no host": (":7000", "is not HOST:PORT with a port from"),
    "a port too high": ("lab:70000", "is not HOST:PORT with a port from"),
    "digits of another script": ("lab:\u0667\u0660", "is not HOST:PORT with a port from"),
    "a URL": ("http://lab:7000/", "is a URL, not HOST:PORT. Remove 'http://'"),
    "a name in brackets": ("[lab]:7000", "IPv6 address in brackets"),
    "IPv6 without brackets": ("fe80::1:7000", "IPv6 address in brackets"),
    "a path": ("lab/box:7000", "is not HOST:PORT with a port from"),
    "control characters": ("lab\x1b[2J:7000", "is not HOST:PORT with a port from"),
    "bytes that are no text": ("lab\udcff:7000", "is not HOST:PORT with a port from"),
    "nothing": ("", "is not HOST:PORT with a port from"),
    "a long text": ("x" * 5000, "is not HOST:PORT with a port from"),
}


@pytest.mark.parametrize("parse", [parse_join_address, parse_listen_address])
@pytest.mark.parametrize(("address", "reason"), INVALID.values(), ids=INVALID)
def test_anything_else_is_refused_in_a_sentence(parse, address, reason):
    with pytest.raises(JobError) as refused:
        parse(address)
    assert reason in str(refused.value)
    assert str(refused.value).isprintable()
    assert len(str(refused.value)) < 300


def test_nobody_can_connect_to_all_addresses_or_a_free_port():
    assert parse_listen_address("*:0") == ("", 0)
    for address in ("*:7000", "lab:0"):
        with pytest.raises(JobError, match=r"a port from 1 to 65535"):
            parse_join_address(address)


def test_an_unknown_host_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(peer: tuple[str, int]) -> str:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(local_address, "local_address", fail)
    with pytest.raises(JoinError, match=r"at lab:7000 \(Name or service not known\)\. Use"):
        address_towards("lab:7000")


def test_an_address_without_a_port_is_refused() -> None:
    with pytest.raises(JobError, match="is not HOST:PORT"):
        address_towards("lab")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def test_only_listening_hosts_are_reachable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        stores = {"a": f"127.0.0.1:{server.getsockname()[1]}", "b": f"127.0.0.1:{free_port()}"}
        assert dial(stores, timeout_s=0.3) == {"a": True, "b": False}


def test_a_host_that_starts_listening_in_time_is_reachable() -> None:
    port = free_port()

    def listen() -> None:
        time.sleep(0.1)
        listening.append(socket.create_server(("127.0.0.1", port)))

    listening: list[socket.socket] = []
    thread = threading.Thread(target=listen)
    thread.start()
    assert dial({"late": f"127.0.0.1:{port}"}, timeout_s=10.0) == {"late": True}
    thread.join()
    listening[0].close()


def test_unknown_hosts_are_not_reachable() -> None:
    assert dial({"x": "no.such.host.invalid:9"}, timeout_s=0.2) == {"x": False}
