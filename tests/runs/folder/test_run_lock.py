"""A lock outlives the command as long as its coordinator runs, and no longer."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.errors import CoterieError
from coterie.runs.folder.run_lock import (
    LOCK_FILE,
    descriptors_to_inherit,
    exclusive_use,
    find_user,
)


def test_a_child_that_inherits_the_lock_holds_it(tmp_path: Path) -> None:
    with exclusive_use(tmp_path):
        child = subprocess.Popen(
            [sys.executable, "-c", "input()"],
            stdin=subprocess.PIPE,
            pass_fds=descriptors_to_inherit(tmp_path),
        )
        os.link(tmp_path / LOCK_FILE, tmp_path / "kept")  # as if this process had been killed
    os.rename(tmp_path / "kept", tmp_path / LOCK_FILE)
    with pytest.raises(CoterieError, match="in use by"), exclusive_use(tmp_path):
        pytest.fail("locked twice")
    child.communicate(b"\n")
    assert find_user(tmp_path) is None
    with exclusive_use(tmp_path):
        assert find_user(tmp_path) is not None


def test_a_lock_that_a_crash_left_is_taken_over(tmp_path: Path) -> None:
    (tmp_path / LOCK_FILE).write_text("{half")
    with exclusive_use(tmp_path):
        user = find_user(tmp_path)
    assert user is not None
    assert user["pid"] == os.getpid()
