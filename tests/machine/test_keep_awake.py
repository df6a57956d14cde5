"""A working machine stays awake, and an idle one may sleep."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from coterie.machine.host import keep_awake as awake
from coterie.serving.http import events


@pytest.fixture(autouse=True)
def _switched_on(monkeypatch):
    monkeypatch.delenv(awake.VARIABLE)


def held_at_each_poll(work, monkeypatch):
    """Return whether sleep is prevented after each poll, and at the end."""
    holders = []
    states = []
    polls = iter(work)

    @contextmanager
    def prevent_sleep():
        holders.append(1)
        yield
        holders.pop()

    def wait(timeout_s):
        states.append(len(holders))
        return len(states) > len(work)

    monkeypatch.setattr(awake, "_prevent_sleep", prevent_sleep)
    monkeypatch.setattr(awake, "IDLE_S", 2 * awake.POLL_S)
    awake._watch(lambda: next(polls), SimpleNamespace(wait=wait))
    return states[1:], len(holders)


def test_an_idle_machine_may_sleep_until_it_works_again(monkeypatch):
    assert held_at_each_poll([1, 0, 1, 0, 0, 0, 1], monkeypatch) == ([1, 1, 1, 1, 0, 0, 1], 0)


def test_a_system_that_fails_or_hangs_does_not_stop_the_work(monkeypatch):
    was_asked = threading.Event()
    may_fail = threading.Event()

    def hang_and_fail():
        was_asked.set()
        may_fail.wait()
        raise OSError

    monkeypatch.setattr(awake, "_prevent_sleep", hang_and_fail)
    monkeypatch.setattr(awake, "POLL_S", 0)
    monkeypatch.setattr(awake, "JOIN_TIMEOUT_S", 0)
    with awake.keep_awake():
        assert was_asked.wait(60)
    may_fail.set()
    awake._watch(lambda: True, threading.Event())


@pytest.mark.parametrize(("setting", "num_threads"), [("", 1), ("off", 0)])
def test_the_variable_turns_it_off(monkeypatch, setting, num_threads):
    monkeypatch.setenv(awake.VARIABLE, setting)
    before = set(threading.enumerate())
    with awake.keep_awake():
        assert (
            sum(each.name == "awake" for each in {*threading.enumerate()} - before) == num_threads
        )


@pytest.mark.parametrize(("method", "is_work"), [("GET", False), ("POST", True)])
def test_health_checks_do_not_count_as_requests(monkeypatch, method, is_work):
    monkeypatch.setattr(awake, "_last_request_s", float("-inf"))
    monkeypatch.setattr(awake, "POLL_S", 3600)
    monkeypatch.setattr(events, "send_or_refuse", lambda *_: asyncio.sleep(0))
    asyncio.run(
        events.send_with_events(lambda *_: None, {"method": method, "path": "/"}, None, None, None)
    )
    assert awake.has_requests() == is_work


@pytest.fixture
def desktop(tmp_path, monkeypatch):
    """A private session bus, and the connection that stands in for GNOME on it."""
    if sys.platform != "linux" or not shutil.which("dbus-daemon"):
        pytest.skip("needs dbus-daemon")
    from jeepney import message_bus
    from jeepney.io.blocking import open_dbus_connection

    (config := tmp_path / "bus.conf").write_text(
        f"<busconfig><listen>unix:dir={tmp_path}</listen><policy context='default'><allow own='*'/>"
        "<allow send_destination='*'/><allow receive_sender='*'/></policy></busconfig>"
    )
    command = ["dbus-daemon", f"--config-file={config}", "--print-address"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", daemon.stdout.readline().strip())
            with open_dbus_connection() as bus:
                bus.send_and_get_reply(message_bus.RequestName("org.gnome.SessionManager"))
                bus.send_and_get_reply(message_bus.AddMatch("member='NameOwnerChanged'"))
                yield bus
        finally:
            daemon.kill()


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_keeps_a_desktop_awake_until_it_is_killed(desktop, desk):
    from jeepney import HeaderFields, new_method_return

    code = (
        "from coterie.machine.host import keep_awake;"
        "keep_awake.POLL_S = 0.01; from coterie.cli import main; main()"
    )
    run = desk.python("-c", code, "train", desk.job(agents={"local": 1}, until={"minutes": 10}))
    while (call := desktop.receive(timeout=120)).header.fields[HeaderFields.member] != "Inhibit":
        pass
    desktop.send(new_method_return(call, "u", (1,)))
    assert call.body[-1] == 4  # It prevents suspension, but not the locking of the screen.
    run.kill()
    # GNOME ends the requests of a connection that has closed.
    sender = call.header.fields[HeaderFields.sender]
    while desktop.receive(timeout=120).body != (sender, sender, ""):
        pass
