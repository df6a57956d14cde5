from contextlib import nullcontext

import pytest

from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.launch.start.failed_starts import ending_failed_starts
from coterie.machine.host import pod
from coterie.monitor.error_lines import print_error
from coterie.runs.folder.run_folder import RunRefused


def agent(name, state, **fields):
    return {"kind": "agent", "member": name, "state": state, **fields}


def attempt(name, reason="There is no sales.csv."):
    return [agent(name, "joined"), agent(name, "lost", reason=reason)]


def follow(events):
    shown = []
    with ending_failed_starts(nullcontext(shown.append)) as show:
        for event in events:
            show(event)
    return shown


@pytest.mark.parametrize("others", [[], [*attempt("b"), agent("b", "returned")]])
def test_a_run_ends_if_its_agents_keep_failing(others):
    with pytest.raises(RunRefused, match=r"of a was: There is no sales\.csv\. Correct"):
        follow(others + 3 * attempt("a"))


@pytest.mark.parametrize(
    "events",
    [
        2 * [event for name in "abcd" for event in attempt(name)],
        5 * attempt("a", LeaveRequest.REASON),
        [agent("b", "joined"), *5 * attempt("a")],
        [*attempt("b"), agent("b", "returned"), agent("b", "ready"), *5 * attempt("a")],
        [{"kind": "decision"}, *5 * attempt("a")],
    ],
    ids=["few failures", "preempted", "another loads", "another is ready", "it has begun"],
)
def test_a_run_that_may_still_train_continues(events):
    assert follow(events) == events


@pytest.mark.parametrize(("parent", "expected"), [(1, "没有 sales.csv."), (0, "")])
def test_only_the_command_of_a_pod_reports_its_error(tmp_path, monkeypatch, parent, expected):
    (log := tmp_path / "termination-log").touch()
    monkeypatch.setattr(pod, "TERMINATION_LOG", log)
    monkeypatch.setattr(pod.os, "getppid", lambda: parent)
    monkeypatch.setattr(pod.os, "getpid", lambda: 7)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    print_error("没有 sales.csv.")
    assert log.read_text(encoding="utf-8") == expected
