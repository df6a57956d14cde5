"""The wait for the threads of a script that has ended."""

import pytest

from coterie.launch.processes.script_exits import ScriptExitWait


@pytest.mark.parametrize("is_stopped", [False, True])
def test_only_a_stopped_run_gives_up_and_says_so(is_stopped):
    logged = []
    wait = ScriptExitWait(logged.append, began_s=100.0)
    assert not any(wait.is_over(["a"], is_stopped, now_s) for now_s in (101.0, 111.0, 112.0))
    assert ["Waiting" in event.text for event in logged] == [True]
    assert wait.is_over(["a"], is_stopped, 9_000.0) == is_stopped
    assert ("may be incomplete" in logged[-1].text) == is_stopped
    assert wait.is_over([], is_stopped, 9_001.0)
