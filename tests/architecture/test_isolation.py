"""A test that runs a user's code in this process leaves nothing for the next test."""

import importlib
import sys
from contextvars import ContextVar

import pytest

HOOK = ContextVar("hook", default=None)


@pytest.mark.parametrize("turn", range(3))
def test_context_variables_end_with_their_test(turn):
    assert HOOK.get() is None
    HOOK.set(turn)


@pytest.mark.parametrize("turn", range(3))
def test_each_test_imports_its_own_files(tmp_path, turn):
    (tmp_path / "own_task.py").write_text(f"TURN = {turn}")
    sys.path.append(str(tmp_path))
    assert turn == importlib.import_module("own_task").TURN
