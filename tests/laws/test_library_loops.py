"""An unchanged script for a framework prints and saves what it would under plain Python."""

from importlib.util import find_spec

import pytest

from tests.laws import cells

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("loop", "cell"), [*cells.parameters(has_library=True)])
def test_cell(check_cell, monkeypatch, loop, cell):
    if not find_spec(loop.library):
        pytest.skip("nox -s libraries installs it")
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    check_cell(loop, cell)
