"""A script's output reaches the screen completely, and progress bars do not flood the log."""

import io

import pytest
from rich.console import Console

from coterie.cluster.transport.control.encoding import encode
from coterie.monitor.screen import LiveScreen, PlainScreen
from coterie.rounds.coordinator.user_scripts import output_events
from coterie.scripts.user_loop.output import script_output
from coterie.scripts.user_loop.output.script_output import OutputForwarder


@pytest.fixture(autouse=True)
def _no_timer(monkeypatch):
    monkeypatch.setattr(script_output, "REDRAW_INTERVAL_S", 1e6)


def events_of(data, chunk_bytes=1):
    sent = []
    forwarder = OutputForwarder(sent.append, "stderr")
    for start in range(0, len(data), chunk_bytes):
        forwarder.write(data[start : start + chunk_bytes])
    forwarder.close()
    assert all(map(encode, sent))
    return [{"kind": e.kind, **e.fields()} for each in sent for e in output_events("a", each)]


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (b"a\n\n  b\nlast", ["a", "", "  b", "last"]),
        (b"a\r\nb\r\n", ["a", "b"]),
        ("größe\n".encode() + b"\xff", ["größe", "\ufffd"]),
        (b"\r10%\r50%\r100%\n", ["100%"]),
        (b"\r10%\r   \r", []),
        (b"10%\b\b\b99%\n", ["99%"]),
        (b"\x1b[1;31mred\x1b[0m\x1b[2J\n", ["red"]),
    ],
)
def test_lines_are_those_that_a_terminal_keeps(data, lines, chunk_bytes):
    assert [event["text"] for event in events_of(data, chunk_bytes)] == lines


def test_nested_bars_leave_few_lines_and_hide_none():
    bars = b"\router\n\rinner\x1b[A" * 500 + b"\n\r     \x1b[A"
    events = events_of(bars + b"\r     \raccuracy 0.9\n" + bars + b"\rdone\n")
    assert [event["text"] for event in events] == ["outer", "accuracy 0.9", "done"]


def test_a_long_line_is_complete():
    events = events_of(b"x" * 250_000, chunk_bytes=250_000)
    assert "".join(event["text"] for event in events) == "x" * 250_000


def test_a_bar_is_sampled_and_then_removed():
    sent = []
    forwarder = OutputForwarder(sent.append, "stderr")
    for data in (b"\r1%\r2%", b"", b"\r100%\n"):
        forwarder.write(data)
        forwarder.redraw()
    assert [(m.text, m.is_unfinished) for m in sent] == [("2%", True), ("100%", False), ("", True)]


@pytest.mark.parametrize("make", [PlainScreen, lambda file: LiveScreen(Console(file=file))])
def test_screens_show_each_line_once_as_harmless_text(make):
    screen = make(file := io.StringIO())
    lines = [f"[red]class {number}:" + "x" * 200 for number in range(50)]
    for event in events_of("\n".join([*lines, "\x1bc\x9b2J\x1b]0;title\x07"]).encode(), 7):
        screen.show(event)
    screen.close()
    assert [file.getvalue().count(line) for line in lines] == [1] * 50
    assert file.getvalue().replace("\n", "").isprintable()
