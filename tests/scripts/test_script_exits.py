"""The wait for the threads of a script that has ended."""

import pytest

from coterie.scripts.script_exits import ScriptExitWait


@pytest.mark.parametrize("is_terminated", [False, True])
def test_only_sigterm_ends_the_wait(is_terminated):
    logged = []
    wait = ScriptExitWait(logged.append, began_s=100.0)
    assert not any(wait.is_over(["a"], is_terminated, now_s) for now_s in (101.0, 111.0, 112.0))
    assert ["Waiting" in event.text for event in logged] == [True]
    assert wait.is_over(["a"], is_terminated, 9_000.0) == is_terminated
    assert ("SIGTERM has ended" in logged[-1].text) == is_terminated
    assert wait.is_over([], is_terminated, 9_001.0)
