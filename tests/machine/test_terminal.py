from __future__ import annotations

import os
import signal
import sys

import pytest

from coterie.machine.console.terminal import outliving_terminal

pytestmark = pytest.mark.skipif(os.name != "posix", reason="needs terminals and SIGHUP")


@pytest.mark.parametrize("kind", ["openpty", "pipe"])
def test_output_is_discarded_once_nobody_reads_it(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, writer = getattr(os, kind)()
    with open(writer, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        with outliving_terminal():
            print("seen", end="", flush=True)
            assert os.read(reader, 9) == b"seen"
            os.close(reader)
            print("discarded", flush=True)
        assert os.write(writer, b"from C") == 6


@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN, lambda *_: None])
def test_sighup_is_ignored_unless_the_program_handles_it(handler: signal.Handlers) -> None:
    earlier = signal.signal(signal.SIGHUP, handler)
    try:
        with outliving_terminal():
            expected = signal.SIG_IGN if handler == signal.SIG_DFL else handler
            assert signal.getsignal(signal.SIGHUP) == expected
        assert signal.getsignal(signal.SIGHUP) == handler
    finally:
        signal.signal(signal.SIGHUP, earlier)


@pytest.mark.skipif(sys.platform != "linux", reason="needs an empty write to fail")
def test_the_caller_can_print_after_a_silent_run(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.openpty()
    with open(writer, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        with outliving_terminal():
            os.close(reader)
        assert os.write(writer, b"result") == 6
