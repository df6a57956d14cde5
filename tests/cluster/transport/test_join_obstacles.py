"""A machine that cannot join is told the likely cause on its system."""

import errno
import socket
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.control.diagnosis import explain_error
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.exchange import Identity, Request
from coterie.cluster.transport.pairing.redeem import redeem
from coterie.errors import JoinError
from coterie.machine.network import obstacles

SYSTEMS = {
    "Linux": ("linux", "6.1.0-amd64"),
    "WSL": ("linux", "5.15.167.4-microsoft-standard-WSL2"),
    "macOS": ("darwin", "24.1.0"),
    "Windows": ("win32", "11"),
}


@pytest.fixture
def error_on(monkeypatch):
    """Return the error of a join on some system, where every connection times out."""

    def time_out(*_):
        raise TimeoutError

    def error_on(system, *endpoints):
        name, release = SYSTEMS[system]
        monkeypatch.setattr(obstacles, "sys", SimpleNamespace(platform=name))
        monkeypatch.setattr(obstacles, "platform", SimpleNamespace(release=lambda: release))
        with pytest.raises(JoinError) as raised:
            redeem(Code.parse("7-maple-river"), endpoints, Request(machine=Identity(name="me")))
        return str(raised.value)

    monkeypatch.setattr(socket, "create_connection", time_out)
    return error_on


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_search_that_finds_nothing_names_only_this_systems_obstacle(error_on, system):
    causes = {"Linux": "UDP port 5353", "WSL": "NAT", "macOS": "Local Network"}
    causes["Windows"] = "Windows Firewall"
    error = error_on(system)
    assert [name for name, cause in causes.items() if cause in error] == [system]
    assert "--at" in error


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_failed_connection_names_the_obstacles_on_both_sides(error_on, system):
    rejection = explain_error(OSError(errno.EHOSTUNREACH, "No route"), 0.0, "192.0.2.7", 7391)
    for text in (error_on(system, "192.0.2.7:7391"), rejection.remedy):
        assert "firewall on the run's machine may be blocking TCP port 7391" in text
        assert "If the run is behind WSL's NAT" in text
    assert ("Local Network" in error_on(system, "192.0.2.7:7391")) == (system == "macOS")


@pytest.mark.parametrize("system", SYSTEMS)
def test_only_wsl_has_an_obstacle_on_loopback(error_on, system):
    error = error_on(system, "127.0.0.1:7391")
    assert ("NAT" in error) == (system == "WSL")
    assert "firewall" not in error
    assert "coterie doctor 127.0.0.1:7391" in error
