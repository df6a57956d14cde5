from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from coterie.rounds.agents.runtime.script_sigterm import ScriptSigterm

Calls = tuple[ScriptSigterm, list[str]]


@pytest.fixture
def agent() -> Iterator[Calls]:
    sigterm, calls = ScriptSigterm(), list[str]()
    sigterm.agent_handler = lambda *_: calls.append("agent")
    earlier = signal.signal(signal.SIGTERM, sigterm.agent_handler)
    yield sigterm, calls
    signal.signal(signal.SIGTERM, earlier)


def test_the_scripts_handlers_wait_for_the_run_and_are_called_once(agent: Calls) -> None:
    sigterm, calls = agent
    signal.signal(signal.SIGTERM, lambda *_: calls.append("first"))
    sigterm.hold_back()
    first = signal.signal(signal.SIGTERM, lambda *args: (calls.append("second"), first(*args)))
    sigterm.hold_back()
    signal.raise_signal(signal.SIGTERM)
    assert calls == ["agent"]
    sigterm.deliver_and_wait()
    sigterm.deliver()
    assert calls == ["agent", "second", "first"]


def test_a_handler_that_the_script_has_removed_is_not_called(agent: Calls) -> None:
    sigterm, calls = agent
    earlier = signal.signal(signal.SIGTERM, lambda *_: calls.append("script"))
    sigterm.hold_back()
    assert sigterm.has_handler
    signal.signal(signal.SIGTERM, earlier)
    sigterm.hold_back()
    sigterm.deliver_and_wait()
    assert not calls
