"""A remote agent whose disk is full tries again, ever more rarely."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from coterie.launch.processes import agent_process, full_disk

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def join(monkeypatch, *outcomes):
    monkeypatch.setattr(agent_process, "_join_once", MagicMock(side_effect=outcomes))
    monkeypatch.setattr(full_disk, "time", clock := MagicMock(**{"monotonic.return_value": 0.0}))
    settings = agent_process.JoinSettings("desk:1", Path("join.key"))
    reason = agent_process.join_run("pi", settings, lambda seconds: 0.0)
    return reason, [call.args[0] for call in clock.sleep.call_args_list]


def test_it_says_why_and_joins_again(monkeypatch, capsys):
    assert join(monkeypatch, FULL, FULL, ("done", False)) == ("done", [5.0, 10.0])
    assert "its disk is full" in capsys.readouterr().err


def test_other_errors_end_the_agent(monkeypatch):
    with pytest.raises(PermissionError):
        join(monkeypatch, PermissionError(errno.EACCES, "denied"))
