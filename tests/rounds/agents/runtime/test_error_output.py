"""An error in any thread of an agent is shown where the run is watched."""

from __future__ import annotations

import threading

import pytest

from coterie.cluster.transport.control.messages import ScriptOutput
from coterie.errors import TrainingError
from coterie.rounds.agents.runtime.raised_error import errors_on_screen


def fail() -> None:
    raise ValueError("a broken sample")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_an_error_in_another_thread_is_shown_and_the_agent_goes_on() -> None:
    sent: list[ScriptOutput] = []
    with errors_on_screen(sent.append):
        thread = threading.Thread(target=fail)
        thread.start()
        thread.join()
    lines = [message.text for message in sent]
    assert (lines[0], lines[-1]) == (
        "Traceback (most recent call last):",
        "ValueError: a broken sample",
    )
    assert any(__file__ in line for line in lines)


def test_an_unexpected_error_is_shown_and_raised() -> None:
    sent: list[ScriptOutput] = []
    with pytest.raises(ValueError, match="broken"), errors_on_screen(sent.append):
        fail()
    assert sent[-1].text == "ValueError: a broken sample"


def test_an_error_that_explains_itself_has_no_traceback() -> None:
    sent: list[ScriptOutput] = []
    with pytest.raises(TrainingError), errors_on_screen(sent.append):
        raise TrainingError("the coordinator was lost")
    assert not sent
